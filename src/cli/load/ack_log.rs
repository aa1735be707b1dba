//! A log of acknowledged requests, used to verify their samples afterwards.
//!
//! *Invariants:* a line reaches the operating system after the acknowledgement and before the next request for the same
//! series. Every logged request was acknowledged in full; a request that is not logged may still have been stored.
//!
//! *Not here:* sample values (`Workload::value` derives them from the seed in the first line).
//!
//! The format is text. The first line is `metrolith-load 1 seed=SEED`. Each further line, `FROM TO T`, is one request
//! with a sample at timestamp T (milliseconds) for each series in `FROM..TO` (TO excluded).

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, bail};

const MAGIC: &str = "metrolith-load 1 seed=";

/// One acknowledged request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    pub series: Range<u64>,
    /// Timestamp of the samples, in milliseconds.
    pub t: i64,
}

/// An ack log open for appending.
pub struct AckLog(File);

impl AckLog {
    /// Creates the file, or appends to an existing one with the same seed.
    pub fn open(path: &Path, seed: u64) -> anyhow::Result<Self> {
        let context = || format!("opening ack log {}", path.display());
        if path.exists() {
            let (existing_seed, _) = read(path)?;
            if existing_seed != seed {
                bail!("ack log {} has seed {existing_seed}, not {seed}", path.display());
            }
            return Ok(Self(File::options().append(true).open(path).with_context(context)?));
        }
        let mut file = File::create(path).with_context(context)?;
        writeln!(file, "{MAGIC}{seed}").with_context(context)?;
        Ok(Self(file))
    }

    pub fn write(&mut self, ack: &Ack) -> std::io::Result<()> {
        self.0.write_all(format!("{} {} {}\n", ack.series.start, ack.series.end, ack.t).as_bytes())
    }
}

/// Returns the file's seed and its acknowledgements, in order.
pub fn read(path: &Path) -> anyhow::Result<(u64, Vec<Ack>)> {
    let file = File::open(path).with_context(|| format!("opening ack log {}", path.display()))?;
    let mut lines = BufReader::new(file).lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    let seed = first.strip_prefix(MAGIC).and_then(|seed| seed.parse().ok());
    let seed = seed.with_context(|| format!("{} is not an ack log: {first:?}", path.display()))?;
    let mut acks = Vec::new();
    for (number, line) in lines.enumerate() {
        let line = line?;
        let invalid_line = || format!("line {} of ack log {}: {line:?}", number + 2, path.display());
        let mut numbers = line.split(' ').map(str::parse::<i64>);
        match (numbers.next(), numbers.next(), numbers.next(), numbers.next()) {
            (Some(Ok(from)), Some(Ok(to)), Some(Ok(t)), None) => {
                acks.push(Ack { series: from as u64..to as u64, t });
            }
            _ => bail!(invalid_line()),
        }
    }
    Ok((seed, acks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_only_to_a_log_with_the_same_seed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acks");
        let ack = |t| Ack { series: 0..2000, t };
        AckLog::open(&path, 7).unwrap().write(&ack(1)).unwrap();
        AckLog::open(&path, 7).unwrap().write(&ack(2)).unwrap();
        assert!(AckLog::open(&path, 8).is_err());
        assert_eq!(read(&path).unwrap(), (7, vec![ack(1), ack(2)]));
    }

    #[test]
    fn a_parse_error_names_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acks");
        std::fs::write(&path, format!("{MAGIC}1\n0 1 2\n0 1\n")).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("line 3"));
    }
}
