//! The properties of notification templates under arbitrary text.

use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::Annotations;
use metrolith_rules::alertmanager::template::{AlertData, Data, GroupData, Templates};

const MARKUP: &str = r#"<p title="{{ $v }}" id={{ $v }} style="a:{{ $v }};b:url('{{ $v }}')" onclick='f({{ $v }})'>{{ $v }}
<a href="{{ $v }}?{{ $v }}" {{ $v }}><title>{{ $v }}</title><style>a{b:"{{ $v }}"}</style><script>{{ $v }}</script>"#;

/// Uses the input as a template file, and as the value of a label. Returns whether the template renders.
pub fn render_arbitrary(input: &[u8]) -> bool {
    let text = &*String::from_utf8_lossy(input);
    let data = data_with(text);
    let body = serde_json::from_str::<serde_json::Value>(&data.webhook_json(text, 0));
    assert!(body.is_ok_and(|body| body["groupKey"] == text), "JSON changes the text");
    assert_eq!(delimiters(&data), delimiters(&data_with("x")), "a label changes the markup");

    let Ok(templates) = Templates::parse([("input", text)]) else { return false };
    let (renderer, call) = (templates.renderer(&data), r#"{{ template "input" . }}"#);
    renderer.html(call, Some(1 << 16)).is_ok() && templates.check(call).is_ok()
}

fn delimiters(data: &Data) -> Result<String, String> {
    let html = Templates::default().renderer(data).html(&format!("{{{{ $v := .CommonLabels.v }}}}{MARKUP}"), None)?;
    Ok(html.matches(['<', '>', '"', '\'']).collect())
}

fn data_with(value: &str) -> Data {
    let alert = |resolved_at_ms| AlertData {
        labels: Labels::from_pairs([("alertname", "Down"), ("v", value)]),
        annotations: Annotations::from_pairs([("summary", "down")]),
        starts_at_ms: 1_700_000_000_000,
        resolved_at_ms,
        generator_url: "http://metrolith.test/".into(),
        fingerprint: 1,
    };
    let group = GroupData { group_labels: Labels::from_pairs([("alertname", "Down")]), ..GroupData::default() };
    Data::new(group, vec![alert(None), alert(Some(i64::MAX))])
}
