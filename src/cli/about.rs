//! The `version`, `completions` and `man` subcommands.
//!
//! *Not here:* the other subcommands.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use super::Cli;

#[derive(Debug, clap::Args)]
pub(super) struct ManArgs {
    /// Directory to write one page per command to, such as /usr/local/share/man/man1
    directory: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(super) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: Shell,
}

/// Prints the version and the revision it was built from.
pub(super) fn version() -> anyhow::Result<()> {
    let revision = metrolith_api::http::REVISION;
    writeln!(std::io::stdout(), "metrolith {}, revision {revision}", env!("CARGO_PKG_VERSION"))?;
    Ok(())
}

/// Prints a shell completion script.
pub(super) fn completions(args: &CompletionsArgs) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "metrolith", &mut script);
    std::io::stdout().write_all(&script)?;
    Ok(())
}

pub(super) fn man(args: &ManArgs) -> anyhow::Result<()> {
    let directory = &args.directory;
    let result = std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(Cli::command(), directory));
    result.with_context(|| format!("write manual pages to {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_pages_and_completions_cover_subcommand_flags() {
        let dir = tempfile::tempdir().unwrap();
        man(&ManArgs { directory: dir.path().join("man1") }).unwrap();
        let page = |name: &str| std::fs::read_to_string(dir.path().join("man1").join(name)).unwrap();
        assert!(page("metrolith.1").contains("serve") && page("metrolith-serve.1").contains("query\\-max\\-samples"));
        let mut script = Vec::new();
        clap_complete::generate(Shell::Bash, &mut Cli::command(), "metrolith", &mut script);
        assert!(String::from_utf8(script).unwrap().contains("--query-max-samples"));
    }
}
