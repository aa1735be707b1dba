//! Writes test results as JUnit XML for CI systems.

/// The tests of a file.
#[derive(Debug, Default)]
pub(super) struct JunitSuite {
    /// The tests, in file order.
    pub cases: Vec<JunitCase>,
    /// The error that prevented the tests from running.
    pub error: Option<String>,
}

#[derive(Debug)]
pub(super) struct JunitCase {
    /// Empty for an unnamed test.
    pub name: String,
    pub failures: Vec<String>,
}

impl JunitSuite {
    /// A suite for a file that could not be loaded.
    pub(super) fn load_error(message: String) -> Self {
        Self { cases: Vec::new(), error: Some(message) }
    }

    /// All test failures, and the suite's error if it has one.
    pub(super) fn failures(&self) -> impl Iterator<Item = &String> {
        self.cases.iter().flat_map(|case| &case.failures).chain(&self.error)
    }
}

/// Escapes text for XML, replacing characters that XML does not allow.
fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&#34;"),
            '\n' | '\t' => out.push(c),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

/// Builds the XML report for all files.
pub(super) fn xml(suites: &[(String, JunitSuite)]) -> String {
    let mut out = String::from("<testsuites>\n");
    for (name, suite) in suites {
        let (tests, errors) = (suite.cases.len(), u8::from(suite.error.is_some()));
        let failures = suite.cases.iter().filter(|case| !case.failures.is_empty()).count();
        let name = escape_xml(name);
        out += &format!(
            "  <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"{errors}\" skipped=\"0\">\n"
        );
        for case in &suite.cases {
            out += &format!("    <testcase name=\"{}\">", escape_xml(&case.name));
            case.failures.iter().for_each(|message| out += &format!("<failure>{}</failure>", escape_xml(message)));
            out += "</testcase>\n";
        }
        if let Some(message) = &suite.error {
            out += &format!("    <testcase name=\"{name}\"><error>{}</error></testcase>\n", escape_xml(message));
        }
        out += "  </testsuite>\n";
    }
    out + "</testsuites>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_failures_are_escaped() {
        let cases = vec![JunitCase { name: "a < \"b\"".into(), failures: vec!["x & y\u{1b}".into()] }];
        let text = xml(&[
            ("t.yml".into(), JunitSuite { cases, error: None }),
            ("u.yml".into(), JunitSuite::load_error("no".into())),
        ]);
        assert!(text.contains("<testcase name=\"a &lt; &#34;b&#34;\"><failure>x &amp; y\u{fffd}</failure></testcase>"));
        assert!(
            text.contains("tests=\"1\" failures=\"1\" errors=\"0\"") && text.contains("<error>no</error>"),
            "{text}"
        );
    }
}
