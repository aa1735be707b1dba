//! Writes test results as JUnit XML for CI systems.

/// The tests of a file.
#[derive(Debug, Default)]
pub struct Suite {
    /// The tests, in file order.
    pub cases: Vec<Case>,
    /// The error that prevented the tests from running.
    pub error: Option<String>,
}

#[derive(Debug)]
pub struct Case {
    /// Empty for an unnamed test.
    pub name: String,
    pub failures: Vec<String>,
}

impl Suite {
    /// A suite for a file that could not be loaded.
    pub fn broken(why: String) -> Self {
        Self { cases: Vec::new(), error: Some(why) }
    }

    /// All test failures, and the suite's error if it has one.
    pub fn failures(&self) -> impl Iterator<Item = &String> {
        self.cases.iter().flat_map(|case| &case.failures).chain(&self.error)
    }
}

/// Escapes text for XML, replacing characters that XML does not allow.
fn escaped(text: &str) -> String {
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
pub fn xml(suites: &[(String, Suite)]) -> String {
    let mut out = String::from("<testsuites>\n");
    for (name, suite) in suites {
        let (tests, errors) = (suite.cases.len(), u8::from(suite.error.is_some()));
        let failures = suite.cases.iter().filter(|case| !case.failures.is_empty()).count();
        let name = escaped(name);
        out += &format!(
            "  <testsuite name=\"{name}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"{errors}\" skipped=\"0\">\n"
        );
        for case in &suite.cases {
            out += &format!("    <testcase name=\"{}\">", escaped(&case.name));
            case.failures.iter().for_each(|why| out += &format!("<failure>{}</failure>", escaped(why)));
            out += "</testcase>\n";
        }
        if let Some(why) = &suite.error {
            out += &format!("    <testcase name=\"{name}\"><error>{}</error></testcase>\n", escaped(why));
        }
        out += "  </testsuite>\n";
    }
    out + "</testsuites>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_tests_stays_text() {
        let cases = vec![Case { name: "a < \"b\"".into(), failures: vec!["x & y\u{1b}".into()] }];
        let text = xml(&[("t.yml".into(), Suite { cases, error: None }), ("u.yml".into(), Suite::broken("no".into()))]);
        assert!(text.contains("<testcase name=\"a &lt; &#34;b&#34;\"><failure>x &amp; y\u{fffd}</failure></testcase>"));
        assert!(
            text.contains("tests=\"1\" failures=\"1\" errors=\"0\"") && text.contains("<error>no</error>"),
            "{text}"
        );
    }
}
