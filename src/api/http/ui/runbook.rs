//! Serves the runbook of this release, to which the shipped alerts link.
//!
//! *Invariants:* it needs nothing of the cluster, and a heading has the anchor that it has in the manual.

use axum::response::Html;

const TEXT: &str = include_str!("../../runbook.md");
const HEAD: &str = "<!doctype html><html lang=en><meta charset=utf-8><title>Metrolith runbook</title>\
    <meta name=viewport content='width=device-width'><meta name=color-scheme content='light dark'>\
    <body style='font-family:sans-serif;line-height:1.5;max-width:60em;margin:1em;white-space:pre-wrap'>";

/// `GET /runbook`.
pub(in crate::http) async fn page() -> Html<String> {
    let line = |line: &str| match line.split_once("# ").filter(|(marks, _)| ["#", "##"].contains(marks)) {
        Some((_, title)) => format!("<h2 id=\"{}\">{title}</h2>", title.to_lowercase().replace(' ', "-")),
        None => format!("{line}\n"),
    };
    Html(HEAD.to_owned() + &TEXT.replace('&', "&amp;").replace('<', "&lt;").lines().map(line).collect::<String>())
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn an_alert_has_its_anchor() {
        assert!(super::page().await.0.contains(r#"<h2 id="metrolithnodedown">MetrolithNodeDown</h2>"#));
    }
}
