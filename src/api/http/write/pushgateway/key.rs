//! Reads the grouping key in `/metrics/job/JOB/NAME/VALUE/…`.
//!
//! *Invariants:* a key has a `job`. A label with an empty value is absent, as in a series.
//!
//! *Not here:* limits on labels (`contents`).

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use percent_encoding::percent_decode_str;

use metrolith_model::Labels;

/// The `extra` labels of a gateway override those of the path. As part of the key they reach every series, and keep
/// its clients from replacing or deleting the groups of others.
pub(super) fn parse(path: &str, extra: &Labels) -> Result<Labels, String> {
    let mut segments = path.strip_prefix("/metrics/").unwrap_or(path).split_terminator('/');
    let mut labels = BTreeMap::new();
    while let Some(name) = segments.next() {
        let name = percent_decode_str(name).decode_utf8().map_err(|_| format!("the name {name:?} is not UTF-8"))?;
        // An empty segment is more often an unset variable of a script than an intended value.
        let Some(value) = segments.next().filter(|value| !value.is_empty()) else {
            return Err(format!(
                "{name:?} has no value; write a value that is empty or has a `/` as NAME@base64/VALUE"
            ));
        };
        let mut value: Vec<u8> = percent_decode_str(value).collect();
        let encoded_name = name.strip_suffix("@base64");
        if encoded_name.is_some() {
            let decoded = BASE64_URL_SAFE_NO_PAD.decode(String::from_utf8_lossy(&value).trim_end_matches('='));
            value = decoded.map_err(|error| format!("the value of {name:?} is not base64url: {error}"))?;
        }
        let name = encoded_name.unwrap_or(&name);
        let value = String::from_utf8(value).map_err(|_| format!("the value of {name:?} is not UTF-8"))?;
        check_name(name)?;
        if labels.insert(name.to_owned(), value.clone()).is_some_and(|first| first != value) {
            return Err(format!("{name:?} has two values"));
        }
    }
    for (name, value) in extra.iter() {
        check_name(name)?;
        labels.insert(name.to_owned(), value.to_owned());
    }
    labels.retain(|_, value| !value.is_empty());
    let key = Labels::from_sorted(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    if key.has("job") { Ok(key) } else { Err("the job is empty".into()) }
}

fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.starts_with("__") {
        return Err(format!("the name {name:?} is empty or starts with the reserved `__`"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_encodings_of_the_clients_and_refuses_ambiguous_paths() {
        let key = |path: &str| parse(&format!("/metrics/{path}"), &Labels::empty()).map(|key| key.to_string());
        assert_eq!(key("job/a/").unwrap(), r#"{job="a"}"#);
        assert_eq!(key("job@base64/YS9i/b/%C3%A9+%2F/c@base64/=").unwrap(), r#"{b="é+/", job="a/b"}"#);
        assert_eq!(key("job/a/b%40base64/Pz8_Pw%3D%3D").unwrap(), r#"{b="????", job="a"}"#);
        for bad in
            ["/a/b", "/a/b/", "/a/b//c/d", "/a//b", "/a/__name__/b", "/a/job/b", "/%ff", "@base64/=", "@base64/*"]
        {
            assert!(key(&format!("job{bad}")).is_err(), "{bad}");
        }
    }
}
