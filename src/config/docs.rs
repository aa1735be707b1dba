//! Generates `docs/configuration.md`, the help of flags and the API's list of settings from the setting definitions.
//!
//! *Invariants:* the page matches the code; `tests/project/settings.rs` compares it with the committed file.
//!
//! *Not here:* the definitions (`settings`, `ignored`).

use std::fmt::Write;

use serde::Serialize;

use crate::ignored::IGNORED;
use crate::section::SettingsSection;
use crate::{Config, LoadedConfig, flag_name, values_of};

const PAGE_HEADER: &str = "\
# Configuration

<!-- Written by `metrolith config docs`; `make fix` updates it. -->

`metrolith serve --config FILE` reads a YAML file. Every key is also an environment variable and a flag: for example,
`query.max_samples` is `METROLITH_QUERY_MAX_SAMPLES` and `--query-max-samples`. Flags override variables, which override
the file. A setting has its effect, or stops the start by name: an unknown key or `METROLITH_` variable is an error, which suggests the
closest known name. Only [these settings of other systems](#without-effect) are ignored. Variables that the file refers to, those of the
other commands, and those that Kubernetes sets for a service are no error.
`metrolith config check FILE` loads a file as `serve` would and reports errors with their location. Both commands exit
with code 2 on invalid settings.

`${NAME}` in a value in the file expands to that environment variable, which must be set; write `$${NAME}` for a literal
`${NAME}`. In relabelling rules it refers to a capture group, as in Prometheus. `${NAME:-default}` gives the default if the
variable is unset or empty.

In the file, `rule_files`, `web_config_file`, `cluster_secret_file` and the files of `alerting` and of scrape jobs are relative to that file, as in Prometheus. All other
paths, and those in flags and variables, are relative to the working directory. A leading `~` is rejected: write `${HOME}`.

The defaults of `head.max_memory_bytes`, `query.max_bytes`, `query.max_total_bytes`, `write.max_inflight_bytes`,
`compaction.max_memory_bytes` and the caches are those for 6.5 GiB of memory. They are scaled to `memory_limit_bytes`, up to
256 GiB. A budget that you set leaves less for the others. The log and `/config` show the results;
`--help` and `config check` do not.

Durations use Prometheus syntax (`15s`, `1h30m`). Sizes are in bytes, and may be any Kubernetes quantity (`1.5Gi`, `500M`, `12e6`).
A binary suffix may end in `B`, as in `64MiB`.

```yaml
data_dir: /var/lib/metrolith
bucket: s3://metrics/prod
query:
  timeout: 1m
limits:
  out_of_order_time_window: 2h
overrides:
  team-a:
    max_global_series_per_user: 500000
```
";

const PAGE_FOOTER: &str = "
## overrides

Per-tenant overrides of `limits`: a map from tenant to any of the limits above, as in the
`overrides` of a Mimir runtime file. A limit that Metrolith does not have is an error, unless it is [without effect](#without-effect).
A tenant inherits the limits that it does not set, whether they come from the file, a variable or a flag.
It inherits `retention`, `retention_1h`, `retention_rules`, `retention_size` and `rollups` only from the file. A flag or variable for one of
them gives a warning, or an error if the tenant could lose samples that the flag would keep.

## alerting

As in Prometheus' `alerting` section: `alert_relabel_configs` and `alertmanagers`, each with `static_configs` or
other [service discovery](discovery.md), `scheme`, `path_prefix`, `timeout`, `relabel_configs`,
`alert_relabel_configs` and the settings of the [HTTP client](http-client.md). `tenants` reserves an entry for
[some tenants](rules.md#an-alertmanager-for-each-tenant).

## external_labels

Labels added to outgoing alerts and [samples](sending.md#external-labels) that do not already have them: a map from name to value.
[Federation and remote read](api.md#federation-and-remote-read) add them too.

## global, scrape_configs, scrape_config_files, remote_write, remote_read, otlp

As in Prometheus, so the file may be a `prometheus.yml`: see [scraping](scraping.md), [sending](sending.md), [other servers](servers.md) and [OTLP](otlp.md).
";

const IGNORED_HEADER: &str = "
## Without effect

These settings of Prometheus, Alertmanager, Mimir, Thanos and vmalert load with a warning, because they cannot change a result, a page or a right.

| in | name | why |
|---|---|---|
";

/// Renders the complete page.
pub fn markdown() -> String {
    let mut config = Config::default();
    let mut sections = Vec::new();
    Config::sections(&mut |name, doc| sections.push((name, doc)));
    let mut page = PAGE_HEADER.to_owned();
    let mut current_section = None;
    config.visit("", &mut |setting| {
        let name = setting.key.split_once('.').map_or("", |(name, _)| name).to_owned();
        if current_section.as_ref() != Some(&name) {
            let doc = sections.iter().find(|(n, _)| *n == name).map_or("General node settings.", |(_, doc)| doc.trim());
            let title = if name.is_empty() { "Top level" } else { &name };
            let _ = write!(page, "\n## {title}\n\n{}\n\n", one_line(doc));
            page.push_str("| key | kind | default | from – to | meaning |\n|---|---|---|---|---|\n");
            current_section = Some(name);
        }
        let default =
            Some(setting.value.show()).filter(|d| !d.is_empty()).map_or("–".to_owned(), |d| format!("`{d}`"));
        let bound = setting.bound.map_or(String::new(), |(min, max)| match max == u64::MAX.to_string() {
            true => format!("`{min}` –"),
            false => format!("`{min}` – `{max}`"),
        });
        let (key, kind) = (&setting.key, setting.value.kind());
        let _ = writeln!(page, "| `{key}` | {kind} | {default} | {bound} | {} |", one_line(setting.doc));
    });
    page.push_str(PAGE_FOOTER);
    page.push_str(IGNORED_HEADER);
    for (place, names, reason) in IGNORED {
        let _ = writeln!(page, "| {} | `{}` | {reason} |", place.title(), names.replace(' ', "`, `"));
    }
    page
}

/// Returns (dotted key, flag, help) for every setting; `serve` builds its flags from these.
pub fn flags() -> Vec<(String, String, String)> {
    let mut flags = Vec::new();
    Config::default().visit("", &mut |setting| {
        let default = setting.value.show();
        let default = if default.is_empty() { String::new() } else { format!(" [default: {default}]") };
        flags.push((setting.key.clone(), flag_name(&setting.key), format!("{}{default}", one_line(setting.doc))));
    });
    flags
}

/// A setting in effect. Values are written as in a configuration file.
#[derive(Debug, Serialize)]
pub struct SettingDescription {
    pub key: String,
    pub value: String,
    pub default: String,
    /// The file line, variable or flag that set the value.
    pub origin: Option<String>,
    pub help: String,
}

/// Describes the settings in definition order. Structured settings are left out, because they may hold secrets.
pub(crate) fn describe(loaded: &LoadedConfig) -> Vec<SettingDescription> {
    let (mut descriptions, mut defaults) = (Vec::new(), values_of(&mut Config::default()));
    loaded.config.clone().visit("", &mut |setting| {
        descriptions.push(SettingDescription {
            value: setting.value.show(),
            default: defaults.remove(&setting.key).unwrap_or_default(),
            origin: loaded.origins.get(&setting.key).map(ToString::to_string),
            help: one_line(setting.doc),
            key: setting.key,
        });
    });
    descriptions
}

fn one_line(doc: &str) -> String {
    doc.split_whitespace().collect::<Vec<_>>().join(" ")
}
