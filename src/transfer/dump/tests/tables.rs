//! CSV as spreadsheets, databases and people write it.

use super::{CSV_SPEC, assert_fails, csv, run, samples};

const SPEC: &str = "1:time:unix_ms,2:metric:m,3:label:city";

#[test]
fn dialects_give_the_same_samples() {
    let clean = "time,value,city\n1970-01-01T01:00:01+01:00,1.125,a\n1970-01-01T01:00:02+01:00,-2.5,\n";
    let (semicolons, tabs) = (clean.replace(',', ";"), clean.replace(',', "\t"));
    for saved in [
        semicolons.replace('.', ","),
        tabs.replace('.', ","),
        format!("\u{feff}sep=;\n{semicolons};;\n").replace('\n', "\r\n"),
        semicolons.replace("time;value;city\n", ""),
        semicolons.replace("value", "value, mean, in °C"),
        clean.replace("1.125", "\"1,125\"").replace("-2.5", "\"-2,5\""),
        clean.replace("value", "\"mean\nvalue\""),
        clean.replace(',', ",\t"),
        clean.replace('\n', ",\n"),
        clean.replace('\n', ",remark\n"),
        clean.replace("+01:00", "+0100"),
        clean.replace("+01:00", " +01"),
        semicolons,
        tabs,
    ] {
        assert_eq!(samples(&csv(CSV_SPEC), &saved), [r#"m{city="a"} 1.125 1000"#, "m -2.5 2000"], "{saved:?}");
    }
}

#[test]
fn quoted_fields_span_lines() {
    let (got, report) = run(&csv(SPEC), "1,1,\"a \r\n\r\n2,2,\"\"b\"\r\n3,x,c\r\n4,4,\"d\\\"\"\r\n").unwrap();
    assert_eq!(got, [r#"m{city="a \n\n2,2,\"b"} 1 1"#, r#"m{city="d\""} 4 4"#]);
    assert!(report.skipped_lines == 1 && report.examples[0].starts_with("line 4: column 2"), "{report:?}");
    assert_fails(&csv(SPEC), "1,1,a\n2,2,\"b\n3,3,c\n", "f, line 2: the closing quote is missing");
}

#[test]
fn a_row_that_could_be_misread_is_invalid() {
    for (input, valid, message) in [
        ("time,value,city\n1,21,5,a\n", 0, "line 2: expected 3 fields, found 4"),
        ("time,value,city\n1,21,5,\n", 0, "line 2: expected 3 fields, found 4"),
        ("time,value,city,\n1,21,5,a\n", 0, "line 2: expected 3 fields, found 4"),
        ("1,21.5,Washington, DC\n", 0, "line 1: expected 3 fields, found 4"),
        ("1,\"1,200\",a\n", 0, "line 1: column 2: \"1,200\" is ambiguous"),
        ("1;1.200;a\n2;2,5;a\n", 1, "line 1: column 2: \"1.200\" is ambiguous"),
        ("1;950;a\n2;1.200;a\n", 1, "line 2: column 2: \"1.200\" is ambiguous"),
        ("1,2,'s-Hertogenbosch\n,30,a\n", 1, "line 2: column 1: the sample has no timestamp"),
        ("1;1.200,5;a\n", 0, "without thousands separators"),
        ("Report,,\ntime,value,city\n1,2,a\n", 1, "line 1: only one header"),
    ] {
        let (got, report) = run(&csv(SPEC), input).unwrap();
        assert_eq!((got.len(), report.skipped_lines), (valid, 1), "{input:?}");
        assert!(report.examples[0].contains(message), "{report:?}");
    }
}

#[test]
fn the_advice_resolves_each_ambiguity() {
    let format = csv("1:label:a,2:metric:m");
    assert_fails(&format, "x;21,5\n", "f, line 1: the separator is ambiguous");
    for first in ["sep=;", "a;m"] {
        assert!(samples(&format, format!("{first}\nx;21,5\n"))[0].starts_with(r#"m{a="x"} 21.5 "#));
    }
    assert_eq!(samples(&csv(&format!("{SPEC},5:skip")), "1,2,,x,y\n"), ["m 2 1"]);
    assert_eq!(samples(&csv(&format!("{SPEC},decimal:comma")), "1;1,200;\n"), ["m 1.2 1"]);
    assert_eq!(samples(&csv(&format!("{SPEC},decimal:point")), "1;1.200;\n"), ["m 1.2 1"]);
}
