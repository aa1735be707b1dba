//! Tests of the query command with canned responses.

use serde_json::json;

use super::*;

const NOW: i64 = 1_780_000_000_000;

fn args(line: &[&str]) -> Args {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }
    <Line as clap::Parser>::parse_from(std::iter::once(&"query").chain(line)).args
}

fn form(request: &QueryForm, name: &str) -> Option<String> {
    request.form.iter().find(|(n, _)| *n == name).map(|(_, text)| text.clone())
}

fn parsed_result(data: serde_json::Value) -> ParsedResult {
    ParsedResult::from_data(&data).unwrap()
}

fn vector() -> ParsedResult {
    parsed_result(json!({"resultType": "vector", "result": [
        {"metric": {"__name__": "up", "job": "node", "instance": "a:9100"}, "value": [1780000000, "1"]},
        {"metric": {"__name__": "up", "job": "say \"hi\", x"}, "value": [1780000000.5, "0.25"]},
    ]}))
}

fn matrix(series: usize) -> ParsedResult {
    let rows: Vec<_> = (0..series)
        .map(|s| {
            let values: Vec<_> =
                (0..20).map(|i| json!([1_780_000_000 + i * 60, format!("{}", (i * (s + 1)) % 7)])).collect();
            json!({"metric": {"__name__": "m", "s": format!("{s}")}, "values": values})
        })
        .collect();
    parsed_result(json!({"resultType": "matrix", "result": rows}))
}

#[test]
fn sends_an_instant_query_unless_a_range_is_given() {
    let request = QueryForm::new(&args(&["up"]), NOW).unwrap();
    assert_eq!((request.path, form(&request, "time")), ("query", Some("1780000000.000".into())));
    let request = QueryForm::new(&args(&["--time", "-1m", "up"]), NOW).unwrap();
    assert_eq!((request.path, form(&request, "time")), ("query", Some("1779999940.000".into())));
    for line in [&["--start", "-1h", "up"][..], &["--format", "plot", "up"], &["--step", "30s", "up"]] {
        let request = QueryForm::new(&args(line), NOW).unwrap();
        assert_eq!(request.path, "query_range");
        assert_eq!(form(&request, "start"), Some("1779996400.000".into()), "{line:?}");
        assert_eq!(form(&request, "end"), Some("1780000000.000".into()));
        assert_eq!(form(&request, "step"), Some("30.000".into()));
    }
}

#[test]
fn rejects_invalid_ranges_and_steps() {
    for line in [&["--end", "-2h", "--start", "-1h", "up"][..], &["--step", "0", "up"], &["--start", "soon", "up"]] {
        assert!(QueryForm::new(&args(line), NOW).is_err(), "{line:?}");
    }
}

#[test]
fn errors_and_warnings_of_the_server_are_readable() {
    let message =
        response::parse(br#"{"status":"error","errorType":"bad_data","error":"1:3: parse error"}"#).unwrap_err();
    assert_eq!(message.to_string(), "the server refused (bad_data): 1:3: parse error");
    assert!(response::parse(b"<html>").is_err());
    let reply = response::parse(br#"{"status":"success","data":{},"warnings":["w"],"infos":["i"]}"#).unwrap();
    assert_eq!((reply.warnings, reply.infos), (vec!["w".to_owned()], vec!["i".to_owned()]));
    assert!(ParsedResult::from_data(&json!({"resultType": "tensor"})).is_err());
}

#[test]
fn an_instant_table_has_a_column_per_label() {
    let lines = grid::table(&vector(), 80);
    let expected = "\
METRIC  instance  job          VALUE
up      a:9100    node             1
up                say \"hi\", x   0.25
";
    assert_eq!(lines, expected);
    let scalar = parsed_result(json!({"resultType": "scalar", "result": [1780000000, "2"]}));
    assert_eq!(grid::table(&scalar, 80), "VALUE\n2\n");
    assert_eq!(grid::table(&parsed_result(json!({"resultType": "vector", "result": []})), 80), "no series\n");
}

#[test]
fn a_range_table_breaks_into_blocks_that_fit() {
    let text = grid::table(&matrix(30), 60);
    assert!(text.lines().all(|l| l.chars().count() <= 60), "{text}");
    assert!(text.contains("#30") && text.contains("m{s=\"29\"}") && text.contains("2026-05-28 20:26:40"), "{text}");
    let mut with_gap = matrix(2);
    with_gap.series[1].points.remove(3);
    assert!(grid::table(&with_gap, 60).contains('–'));
}

#[test]
fn csv_quotes_and_keeps_values_as_written() {
    let text = grid::csv(&vector());
    let expected =
        "time,value,__name__,instance,job\n1780000000,1,up,a:9100,node\n1780000000.5,0.25,up,,\"say \"\"hi\"\", x\"\n";
    assert_eq!(text, expected);
    let histogram = parsed_result(json!({"resultType": "vector", "result": [
        {"metric": {}, "histogram": [1, {"count": "3", "sum": "1e+21", "buckets": [[0, "1", "2", "3"]]}]}]}));
    assert!(grid::csv(&histogram).contains("count=3 sum=1e+21"));
}

#[test]
fn csv_repeats_no_column_name() {
    let metric = json!({"label_value": "a", "time": "b", "value": "c"});
    let result = parsed_result(json!({"resultType": "vector", "result": [{"metric": metric, "value": [1, "2"]}]}));
    assert_eq!(grid::csv(&result), "time,value,label_value,label_time,label_label_value\n1,2,a,b,c\n");
}

#[test]
fn labels_are_escaped_in_tables_csv_and_plots() {
    let series =
        |labels: serde_json::Value| json!({"metric": labels, "value": [1, "-2.5"], "values": [[1, "-2.5"], [2, "3"]]});
    let result_of = |kind: &str| {
        parsed_result(json!({"resultType": kind, "result": [
            series(json!({"__name__": "up", "job": "b 1\nup  forged\u{1b}[8m"})),
            series(json!({"__name__": "x\ny", "job": "=HYPERLINK(\"http://x/?\"&A1)", "le": "+Inf", "a\u{1b}b": "1"})),
        ]}))
    };
    let plot = plot::draw(&result_of("matrix"), Screen { width: 60, colour: false }).unwrap();
    for text in [
        grid::table(&result_of("vector"), 100),
        grid::table(&result_of("matrix"), 100),
        grid::csv(&result_of("vector")),
        plot,
    ] {
        assert!(!text.chars().any(|c| c != '\n' && c.is_control()), "{text:?}");
        assert!(!text.lines().any(|line| line.starts_with("up  forged") || line.starts_with('y')), "{text}");
    }
    let cells = ["=1+1", "+Inf", "-1", "-5m", "-1+1", "@SUM(1)", "-", "＝1", "a=1", "-0.5", "+1e3"].map(|text| {
        let csv = grid::csv(&parsed_result(
            json!({"resultType": "vector", "result": [{"metric": {"a": text}, "value": [1, "-2"]}]}),
        ));
        csv.lines().nth(1).unwrap().to_owned()
    });
    let expected = ["'=1+1", "+Inf", "-1", "'-5m", "'-1+1", "'@SUM(1)", "-", "'＝1", "a=1", "-0.5", "+1e3"];
    assert_eq!(cells, expected.map(|cell| format!("1,-2,{cell}")));
}

#[test]
fn a_plot_has_axes_and_a_legend_and_fits() {
    let screen = Screen { width: 60, colour: false };
    let single_series = plot::draw(&matrix(1), screen).unwrap();
    assert!(single_series.chars().any(|c| ('\u{2801}'..='\u{28ff}').contains(&c)), "{single_series}");
    let text = plot::draw(&matrix(12), screen).unwrap();
    assert!(text.lines().all(|l| l.chars().count() <= 60), "{text}");
    for part in ["a  m{s=\"0\"}", "j  m{s=\"9\"}", "… and 2 more series", "2026-05-28 20:26:40", "┤", "└──"] {
        assert!(text.contains(part), "{part} in\n{text}");
    }
    let coloured = plot::draw(&matrix(2), Screen { width: 60, colour: true }).unwrap();
    assert!(coloured.contains("\x1b[36m") && coloured.contains("\x1b[33m"));
}

#[test]
fn plots_handle_flat_huge_and_missing_values() {
    let screen = Screen { width: 60, colour: false };
    for values in [&["5", "5"][..], &["0"], &["NaN", "+Inf"], &["1e308", "-1e308"], &[]] {
        let points: Vec<_> = values.iter().enumerate().map(|(i, v)| json!([i, v])).collect();
        let parsed_result =
            parsed_result(json!({"resultType": "matrix", "result": [{"metric": {}, "values": points}]}));
        assert!(!plot::draw(&parsed_result, screen).unwrap().is_empty(), "{values:?}");
    }
    assert!(plot::draw(&vector(), screen).is_err());
}
