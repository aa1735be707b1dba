//! Environment variables, as settings (`METROLITH_QUERY_TIMEOUT`) and inside the file (`${BUCKET_PASSWORD}`).
//!
//! *Invariants:* variables are expanded after parsing, so their contents are never interpreted as YAML.
//!
//! *Not here:* precedence (`Config::load`), variables that mean nothing (`strays`).

/// Finds a variable by its name.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Looks up a variable in the process environment.
pub fn process_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// The variable of a dotted key: `query.max_samples` is `METROLITH_QUERY_MAX_SAMPLES`.
pub(crate) fn variable_name(key: &str) -> String {
    format!("METROLITH_{}", key.replace('.', "_").to_uppercase())
}

/// Expands each `${NAME}` and `${NAME:-default}` in `text`; `$${NAME}` yields a literal `${NAME}`. Names must start
/// with a letter, so the capture group reference `${1}` is left alone.
pub(crate) fn expand(text: &str, variables: Variables<'_>) -> Result<String, String> {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("${") {
        out.push_str(before);
        let reference = after.split_once('}').map(|(reference, _)| reference);
        let reference = reference.filter(|reference| reference.split(':').next().is_some_and(is_name));
        rest = after;
        match (reference, before.ends_with('$')) {
            (None, _) => out.push_str("${"),
            (Some(_), true) => out.push('{'),
            (Some(reference), false) => {
                out.push_str(&value_of(reference, variables)?);
                rest = &after[reference.len() + 1..];
            }
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Expands `$NAME`, `${NAME}` and `$$` as Prometheus does in external labels. A variable that is not set is empty, and
/// gives one of the returned warnings.
pub(crate) fn expand_like_prometheus(text: &str, variables: Variables<'_>) -> (String, Vec<String>) {
    let (mut out, mut warnings, mut rest) = (String::new(), Vec::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        let name_end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len());
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (reference, tail) = braced.unwrap_or(after.split_at(name_end));
        if reference.is_empty() {
            out.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        }
        match value_of(reference, variables) {
            Ok(value) => out.push_str(&value),
            Err(warning) => warnings.push(warning),
        }
        rest = tail;
    }
    (out + rest, warnings)
}

/// The value of the text between the braces. As in a shell, a default also replaces an empty variable.
fn value_of(reference: &str, variables: Variables<'_>) -> Result<String, String> {
    let Some((name, modifier)) = reference.split_once(':') else {
        return variables(reference).ok_or_else(|| format!("environment variable {reference} is not set"));
    };
    match modifier.strip_prefix('-').filter(|default| !default.contains("${")) {
        Some(default) => Ok(variables(name).filter(|value| !value.is_empty()).unwrap_or_else(|| default.to_owned())),
        // The rest is not quoted, because it may be a password.
        None => Err(format!("expected ${{NAME}} or ${{NAME:-default}} with a plain default, got ${{{name}:…}}")),
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

pub fn hostname() -> String {
    // `sysinfo` fails on a name of 64 bytes, the longest that Linux allows.
    let name = sysinfo::System::host_name().or_else(|_| std::fs::read_to_string("/proc/sys/kernel/hostname"));
    let name = name.unwrap_or_default();
    if name.trim().is_empty() { "localhost".to_owned() } else { name.trim().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_variable_names_are_expanded() {
        let variables = |name: &str| (name == "A_1").then(|| "x: ${A_1}#".to_owned());
        for (text, expected) in [
            ("-${A_1}-${A_1}", "-x: ${A_1}#-x: ${A_1}#"),
            ("$${A_1} $$${A_1}", "${A_1} $${A_1}"),
            ("${1} ${} ${A_1 $A_1 $$ a$$b ${A-1}", "${1} ${} ${A_1 $A_1 $$ a$$b ${A-1}"),
        ] {
            assert_eq!(expand(text, &variables).as_deref(), Ok(expected));
        }
        assert_eq!(expand("${B}", &variables).unwrap_err(), "environment variable B is not set");
    }
}
