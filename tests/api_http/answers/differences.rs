//! The known differences from Prometheus' responses, with reasons.

use std::collections::BTreeMap;

use super::compare::Difference::{self, ExtraMembers, Order, Ours};

/// Returns the expected differences by request name.
pub(super) fn by_name() -> BTreeMap<&'static str, Difference> {
    let with_difference = |difference: Difference, names: &[&'static str]| {
        names.iter().map(|name| (*name, difference)).collect::<Vec<_>>()
    };
    let mut all = [with_difference(Order, &UNORDERED), with_difference(ExtraMembers, &EXTRA_MEMBERS)].concat();
    all.extend(
        PROMETHEUS_BUGS.iter().flat_map(|(_, responses)| responses.iter().map(|(name, ours)| (*name, Ours(ours)))),
    );
    // Prometheus' message, and then advice.
    all.push(("query: query=$x, time=1735691400", Ours("unexpected character: '$': replace Grafana's variables")));
    all.into_iter().collect()
}

/// The order of the result is not specified.
const UNORDERED: [&str; 1] = ["query: query=up or target_info, time=1735691400"];

/// Additional members: `data.stats.storage` and Metrolith's own `buildinfo` fields.
const EXTRA_MEMBERS: [&str; 14] = [
    "query: query=node_load1, time=1735691400, stats=true",
    "query_range: query=sum(node_load1), stats=true, start=1735691400, end=1735691640, step=60",
    "query: query=node_load1, time=1735691400, stats=all",
    "query_range: query=sum(node_load1), stats=all, start=1735691400, end=1735691640, step=60",
    "query: query=node_load1, time=1735691400, stats=1",
    "query_range: query=sum(node_load1), stats=1, start=1735691400, end=1735691640, step=60",
    "query: query=node_load1, time=1735691400, stats=x<y",
    "query_range: query=sum(node_load1), stats=x<y, start=1735691400, end=1735691640, step=60",
    "query: query=1, time=1735691400, stats=true",
    "query: query=rate(http_requests_total[5m]), time=1735691400, stats=all",
    "query: query=max_over_time(node_load1[10m:1m]), time=1735691400, stats=all",
    "query: query=rate(rpc_latency_seconds[5m]), time=1735691400, stats=true",
    "status/buildinfo: no parameters",
    "status/buildinfo: unknown=1",
];

/// Prometheus bugs, each with the affected requests and a text that Metrolith's response to each must contain.
const PROMETHEUS_BUGS: [(&str, &[(&str, &str)]); 5] = [
    (
        "Prometheus uses 64-bit nanoseconds, which overflow before 1677 and after 2262",
        &[
            ("query: query=time(), time=1735691400000", r#"[1735691400000,"1735691400000"]"#),
            ("query: query=time(), time=253402300799", r#"[253402300799,"253402300799"]"#),
            ("query: query=time(), time=-62135596800", r#"[-62135596800,"-62135596800"]"#),
            ("query: query=time(), time=9223372036.854776", r#""9223372036.855"]"#),
            ("query: query=time(), time=9223372036854775", r#""2305843009213694"]"#),
            ("query: query=time(), time=9223372036854775807", r#""2305843009213694"]"#),
            ("query: query=time(), time=9223372036854775808", r#""2305843009213694"]"#),
            ("query: query=time(), time=1e19", r#""2305843009213694"]"#),
            ("query: query=time(), time=1e300", r#""2305843009213694"]"#),
            ("query: query=time(), time=0001-01-01T00:00:00Z", r#"[-62135596800,"-62135596800"]"#),
            ("query: query=time(), time=0000-01-01T00:00:00Z", r#"[-62167219200,"-62167219200"]"#),
            ("query: query=time(), time=9999-12-31T23:59:59Z", r#"[253402300799,"253402300799"]"#),
            ("query: query=time(), time=9999-12-31T23:59:59-23:59", r#"[253402387139,"253402387139"]"#),
            ("query: query=time(), time=1677-09-21T00:12:43Z", r#"[-9223372037,"-9223372037"]"#),
            ("query: query=time(), time=2262-04-11T23:47:17Z", r#"[9223372037,"9223372037"]"#),
            ("query: query=time(), time=-292273086-05-16T16:47:06Z", r#""-2305843009213694"]"#),
            ("query: query=time(), time=292277025-08-18T07:12:54.999999999Z", r#""2305843009213694"]"#),
            ("query: query=vector(1), time=9999-12-31T23:59:59Z", r#"[253402300799,"1"]"#),
            (
                "query_range: query=time(), start=1735689600, end=1735689720, step=9223372036.854775807",
                "It overflows int64",
            ),
            (
                "query_range: query=vector(1), start=-62135596800, end=253402300799, step=290y",
                r#"[[-62135596800,"1"],["#,
            ),
            (
                "query_range: query=vector(1), start=0001-01-01T00:00:00Z, end=0001-01-01T00:02:00Z, step=1m",
                r#"[[-62135596800,"1"],[-62135596740,"1"],[-62135596680,"1"]]"#,
            ),
            (
                "query_range: query=time(), start=9999-12-31T23:58:00Z, end=9999-12-31T23:59:59.999Z, step=1m",
                r#"[[253402300680,"253402300680"],[253402300740,"253402300740"]]"#,
            ),
            (
                "query_range: query=time(), start=-292273086-05-16T16:47:06Z, end=292277025-08-18T07:12:54.999999999Z, step=1y",
                "exceeded maximum resolution",
            ),
            (
                r#"series: match[]={__name__=~"ended|between|late_start|up"}, start=1735691400, end=1e300"#,
                r#"[{"__name__":"between"},{"__name__":"late_start""#,
            ),
            (
                r#"labels: match[]={__name__=~"ended|between|late_start|up"}, start=1735691400, end=1e300"#,
                r#"["__name__","instance","job"]"#,
            ),
            (
                r#"label/__name__/values: match[]={__name__=~"ended|between|late_start|up"}, start=1735691400, end=1e300"#,
                r#"["between","late_start","up"]"#,
            ),
        ],
    ),
    (
        "NaN and Inf are accepted as times and durations",
        &[
            ("query: query=time(), time=NaN", r#"cannot parse \"NaN\" to a valid timestamp"#),
            ("query: query=time(), time=Inf", r#"cannot parse \"Inf\" to a valid timestamp"#),
            ("query: query=time(), time=-Inf", r#"cannot parse \"-Inf\" to a valid timestamp"#),
            ("query: query=time(), time=infinity", r#"cannot parse \"infinity\" to a valid timestamp"#),
            ("query: query=up, time=NaN", r#"cannot parse \"NaN\" to a valid timestamp"#),
            (
                "query_range: query=time(), start=1735689600, end=1735689720, step=NaN",
                r#"cannot parse \"NaN\" to a valid duration"#,
            ),
            (
                "query: query=sparse_total, time=1735691490, lookback_delta=NaN",
                r#"cannot parse \"NaN\" to a valid duration"#,
            ),
            ("query: query=vector(1), time=1735691400, timeout=NaN", r#"cannot parse \"NaN\" to a valid duration"#),
            (
                "query_range: query=time(), start=NaN, end=1735691400, step=1",
                r#"cannot parse \"NaN\" to a valid timestamp"#,
            ),
            (
                "query_range: query=time(), start=1735691400, end=Inf, step=1y",
                r#"cannot parse \"Inf\" to a valid timestamp"#,
            ),
            (
                "query_range: query=time(), start=-Inf, end=1735691400, step=200y",
                r#"cannot parse \"-Inf\" to a valid timestamp"#,
            ),
            (
                r#"series: match[]={__name__=~"ended|between|late_start|up"}, start=NaN, end=1735691400"#,
                r#"cannot parse \"NaN\" to a valid timestamp"#,
            ),
            (
                r#"query_exemplars: query={__name__=~"http.*"}, start=NaN"#,
                r#"cannot parse \"NaN\" to a valid timestamp"#,
            ),
        ],
    ),
    (
        "a UTC offset with minute 60 is accepted",
        &[("query: query=time(), time=2025-01-01T00:30:00+02:60", "to a valid timestamp")],
    ),
    (
        "label names and values are returned for time ranges without samples",
        &[
            ("labels: start=1735689600, end=1735689660", r#""handler","instance""#),
            (
                r#"label/__name__/values: match[]={__name__=~"ended|between|late_start|up"}, start=1735691400, end=1735691460"#,
                r#"["between","up"]"#,
            ),
            (
                r#"label/__name__/values: match[]={__name__=~"ended|between|late_start|up"}, start=1735691400, end=1735691399"#,
                r#"["between","up"]"#,
            ),
            (
                r#"label/__name__/values: match[]={__name__=~"ended|between|late_start|up"}, start=1735692700"#,
                r#"["late_start","up"]"#,
            ),
            (
                r#"label/__name__/values: match[]={__name__=~"ended|between|late_start|up"}, end=1735689600"#,
                r#"["ended","up"]"#,
            ),
            ("label/__name__/values: start=1735689600, end=1735689660", r#"["build_info","ended","ended_with_marker""#),
        ],
    ),
    (
        "a redirect leads out of the API",
        &[
            ("label/job/values/: slash at the end", "404 page not found"),
            ("query/: path as it is", "404 page not found"),
            ("Query: path as it is", "404 page not found"),
            ("query/ POST: slash at the end", "404 page not found"),
        ],
    ),
];
