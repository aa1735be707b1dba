//! Compares notification templates with upstream's results, and checks their limits.

use serde_json::Value;

use super::{AlertData, Data, GroupData, Templates};
use crate::alertmanager::alert::{Annotations, fingerprint};
use metrolith_fixtures::shared;
use metrolith_model::Labels;

/// 2024-03-31T01:30:00.5Z, just after Europe has changed to summer time.
const START_MS: i64 = 1_711_848_600_500;

/// A firing and a resolved alert, whose label `v` is `value`.
pub(crate) fn data_with(value: &str) -> Data {
    let alert = |pod, resolved_at_ms| {
        let labels = Labels::from_pairs([("Zone", "z"), ("alertname", "Down"), ("pod", pod), ("v", value)]);
        let annotations = Annotations::from_pairs([("empty", ""), ("summary", "it's down")]);
        let (generator_url, fingerprint) = ("http://m.test/?q=a+b".into(), fingerprint(&labels));
        AlertData { labels, annotations, starts_at_ms: START_MS, resolved_at_ms, generator_url, fingerprint }
    };
    let group = GroupData {
        receiver: "team.a".into(),
        group_labels: Labels::from_pairs([("alertname", "Down")]),
        external_url: "http://m.test".into(),
        now_ms: START_MS + 7_200_000,
        ..GroupData::default()
    };
    Data::new(group, vec![alert("a", None), alert("b", Some(START_MS + 5_432_100))])
}

/// The data from which a webhook's body was made.
pub(crate) fn data_of(body: &Value) -> Data {
    fn pairs(map: &Value) -> impl Iterator<Item = (&String, &str)> {
        map.as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap()))
    }
    let ms = |time: &Value| time.as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond();
    let alert = |alert: &Value| AlertData {
        labels: Labels::from_pairs(pairs(&alert["labels"])),
        annotations: Annotations::from_pairs(pairs(&alert["annotations"])),
        starts_at_ms: ms(&alert["startsAt"]),
        resolved_at_ms: (alert["status"] == "resolved").then(|| ms(&alert["endsAt"])),
        generator_url: alert["generatorURL"].as_str().unwrap().into(),
        fingerprint: fingerprint(&Labels::from_pairs(pairs(&alert["labels"]))),
    };
    let group = GroupData {
        receiver: body["receiver"].as_str().unwrap().into(),
        group_labels: Labels::from_pairs(pairs(&body["groupLabels"])),
        external_url: body["externalURL"].as_str().unwrap().into(),
        reason: body["notification_reason"].as_str().unwrap().to_owned().leak(),
        ..GroupData::default()
    };
    Data::new(group, body["alerts"].as_array().unwrap().iter().map(alert).collect())
}

/// What upstream sent through an integration, each with its data.
pub(crate) fn recorded(integration: &str) -> Vec<(Value, Data)> {
    let Some(dir) = shared() else { return Vec::new() };
    let file: Value =
        serde_json::from_slice(&std::fs::read(dir.join("rules/testdata/payloads.json")).unwrap()).unwrap();
    let all = file["payloads"].as_array().unwrap();
    let find =
        |integration, phase| all.iter().find(|p| p["integration"] == integration && p["phase"] == phase).unwrap();
    let phases = ["two firing", "one firing, one resolved", "all resolved"];
    phases.map(|phase| (find(integration, phase).clone(), data_of(&find("webhook", phase)["body"]))).into()
}

fn text(source: &str) -> Result<String, String> {
    Templates::default().renderer(&data_with("x")).text(source, None)
}

#[test]
fn webhook_bodies_match_upstream_to_the_byte() {
    for (payload, data) in recorded("webhook") {
        let want = payload["body"].to_string().replace('<', "\\u003c").replace('&', "\\u0026") + "\n";
        assert_eq!(data.webhook_json(payload["body"]["groupKey"].as_str().unwrap(), 0), want);
    }
}

/// Each case is a template, and what `amtool template render` 0.33 makes of it.
#[test]
fn text_and_html_match_amtool() {
    let renderer = Templates::default().renderer(&data_with("<b a='1'>\"&+ /é"));
    for case in include_str!("amtool_cases.txt").split("\n\n") {
        let (source, want) = case.trim_end_matches('\n').split_once('\n').unwrap();
        let got = match source.strip_prefix("html: ") {
            Some(source) => renderer.html(source, None),
            None => renderer.text(source, None),
        };
        assert_eq!(got.as_deref(), Ok(want), "{source}");
    }
}

#[test]
fn newer_functions_and_the_clock_work() {
    for (source, want) in [
        ("now", "2024-03-31 03:30:00.5 +0000 UTC"),
        ("(index .Alerts 0).StartsAt | since | humanizeDuration", "2h 0m 0s"),
        (r#"base64encode "a?>~" | printf "%s %s" (base64decode "YT8-fg==")"#, "a?>~ YT8-fg=="),
        (r#".CommonLabels.Names.Join "/""#, "alertname/Zone/v"),
        (r#"toDate "2006-01-02T15:04:05Z07:00" "2024-02-29T23:04:05.25+05:30""#, "2024-02-29 23:04:05.25 +0530 +0530"),
        (r#"mustToDate "Mon Jan _2 3:04PM MST 06" "Tue mar  5 12:07AM UTC 24""#, "2024-03-05 00:07:00 +0000 UTC"),
        (r#"(toDate "2006-01-02" "2023-02-29").IsZero"#, "true"),
    ] {
        assert_eq!(text(&format!("{{{{ {source} }}}}")).as_deref(), Ok(want), "{source}");
    }
    assert!(text(r#"{{ mustToDate "2006" "soon" }}"#).unwrap_err().contains("cannot parse \"soon\""));
}

#[test]
fn values_are_inert_in_scripts_and_names() {
    let html = |source| Templates::default().renderer(&data_with("f('")).html(source, None).unwrap();
    let script = html("<script>a={{ .CommonLabels.v }};/'/;{{ .CommonLabels.v }}</script>");
    assert_eq!(script, r#"<script>a="f\u0028\u0027";/'/;f\u0028\u0027</script>"#);
    assert_eq!(html(r#"<s{{ "cript" }}>"#), "<sZgotmplZ>");
}

#[test]
fn files_call_and_replace_each_others_definitions() {
    let first = r#"{{ define "__subject" }}{{ template "who" . }}!{{ end }}{{ define "who" }}old{{ end }}"#;
    let second = "{{ define \"who\" }}new{{ end }}{{ define \"__alertmanager\" }} {{ end }}\n{{ .Nope }}";
    let templates = Templates::parse([("a.tmpl", first), ("dir/b.tmpl", second)]).unwrap();
    let call = |name| templates.renderer(&data_with("x")).text(&format!("{{{{ template {name:?} . }}}}"), None);
    assert_eq!(call("slack.default.title").unwrap(), "new!");
    assert_eq!(call("slack.default.username").unwrap(), "Alertmanager", "a blank definition replaces nothing");
    let error =
        r#"template: b.tmpl:2:3: executing "b.tmpl" at <.Nope>: can't evaluate field Nope in type *template.Data"#;
    assert_eq!(call("b.tmpl").unwrap_err(), error);
    assert_eq!(text(r#"{{ template "who" }}"#).ok(), None, "other configurations do not see it");
}

#[test]
fn mistakes_are_found_without_data() {
    let error = Templates::parse([("a.tmpl", "\n{{ query \"up\" }}")]).unwrap_err();
    assert_eq!(error, r#"template: a.tmpl:2: function "query" not defined"#);
    let templates = Templates::parse([("a", r#"{{ template "a" }}{{ if . }}{{ template "b" }}{{ end }}"#)]).unwrap();
    assert_eq!(templates.check(r#"{{ template "a" }}"#).unwrap_err(), r#"template "b" not defined"#);
    assert_eq!(templates.check(r#"{{ template "email.default.html" . }}"#), Ok(()));
}

#[test]
fn route_labels_read_each_other() {
    let labels = |b: &str| {
        let sources = [("a".into(), r#"{{ routeLabels "b" }}!"#.into()), ("b".into(), b.into())];
        Templates::default().route_labels(&sources, &data_with("{{ x }}"))
    };
    assert_eq!(labels("{{ .CommonLabels.v }}"), Ok(Labels::from_pairs([("a", "{{ x }}!"), ("b", "{{ x }}")])));
    assert_eq!(labels(r#"{{ routeLabels "a" }}"#).unwrap_err(), r#"route label "a" depends on itself"#);
}

#[test]
fn a_chain_of_alternatives_does_not_count_as_nesting() {
    let chain: String = (0..300).map(|n| format!("{{{{ else if eq {n} 299 }}}}{n}")).collect();
    assert_eq!(text(&format!("{{{{ if false }}}}{chain}{{{{ else }}}}none{{{{ end }}}}")).unwrap(), "299");
}

#[test]
fn work_grows_with_the_group_and_not_with_its_square() {
    let small = data_with("x");
    let data = Data::new(small.group().clone(), vec![small.alerts()[0].clone(); 10_000]);
    let renderer = Templates::default().renderer(&data);
    let source =
        r#"{{ range .Alerts }}{{ len (dict "root" $).root.Alerts.Firing }}{{ $_ := slice $.Alerts 0 1 }}{{ end }}"#;
    assert_eq!(renderer.text(source, None).unwrap().len(), 50_000);
    let start = renderer.html(r#"{{ template "telegram.default.message" . }}"#, Some(1000)).unwrap();
    assert!((1001..1100).contains(&start.len()), "{start}");
}

#[test]
fn templates_cannot_exhaust_memory() {
    for growth in ["list $x", "dict `a` $x", "print $x $x", "join $x (stringSlice $x $x $x)"] {
        let error = text(&format!("{{{{ $x := `abc` }}}}{{{{ range 999 }}}}{{{{ $x = {growth} }}}}{{{{ end }}}}"));
        assert!(error.unwrap_err().contains("too large"), "{growth}");
    }
    let renderer = Templates::default().renderer(&data_with(&"x".repeat(1 << 20)));
    for action in ["$x", "print $x", "reReplaceAll `x` `` .CommonLabels.v"] {
        let source =
            format!("{{{{ $x := . }}}}{{{{ range 10 }}}}{{{{ $x = list $x $x }}}}{{{{ end }}}}{{{{ {action} }}}}");
        assert!(renderer.text(&source, None).unwrap_err().contains("too large"), "{action}");
    }
    assert!(
        renderer.text("{{ range 99 }}{{ $.CommonLabels.v }}{{ end }}", None).unwrap_err().contains("16777216 bytes")
    );
    assert!((0..300).any(|_| renderer.text("{{ .CommonLabels.v }}", None).is_err()), "fields share the budget");
    assert!(text(r#"{{ block "a" . }}{{ template "a" }}{{ end }}"#).unwrap_err().contains("maximum template depth"));
}
