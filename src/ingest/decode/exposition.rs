//! Parses this process's OpenMetrics output into a batch, so that the node can ingest its own metrics.
//!
//! *Invariants:* an unparsable line is an error that names the line. No sample is dropped silently.
//!
//! *Not here:* the parser (`metrolith_formats::exposition`), scraping other targets (`scrape`).

use metrolith_formats::exposition::{self, Field, Format, Metadata, Options, Sample, Series, Visitor};
use metrolith_model::{Batch, BatchBuilder, Labels, MetadataRow, MetricType, SampleRow, TenantId};

/// Appends to `batch` every sample of `text` at time `t`, with `target`'s labels (job, instance) added.
pub fn read(text: &str, t: i64, tenant: &TenantId, target: &Labels, batch: &mut Batch) -> Result<(), String> {
    let options = Options { lenient: true, ..Options::default() };
    let mut reader = Reader { t, target, builder: BatchBuilder::extending(tenant, std::mem::take(batch)) };
    let result = exposition::parse(Format::OpenMetrics, text.as_bytes(), options, &mut reader);
    *batch = reader.builder.batch;
    result
}

/// Appends one float sample of a series.
pub fn push(batch: &mut Batch, tenant: &TenantId, labels: &Labels, sample: SampleRow) {
    let mut builder = BatchBuilder::extending(tenant, std::mem::take(batch));
    builder.float(sample).end_counted_series(labels.canonical(), labels.len());
    *batch = builder.batch;
}

struct Reader<'a> {
    t: i64,
    target: &'a Labels,
    builder: BatchBuilder,
}

impl Visitor for Reader<'_> {
    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        // Without a type, `le` keeps the spelling that the stored series have.
        let series = Series { kind: MetricType::Unknown, ..sample.series };
        let mut labels = self.target.to_builder();
        for (name, value) in series.pairs()? {
            labels.set(&name, &value);
        }
        self.builder.float(SampleRow { t: self.t, v: sample.value, start: 0 }).end_series(labels.build().canonical());
        Ok(())
    }

    fn metadata(&mut self, Metadata { name, field, .. }: Metadata<'_>) -> Result<(), String> {
        let rows = &mut self.builder.batch.metadata;
        let at = rows.iter().rposition(|row| *row.metric == *name).unwrap_or_else(|| {
            rows.push(MetadataRow { metric: name.into(), kind: MetricType::Unknown, help: "".into(), unit: "".into() });
            rows.len() - 1
        });
        match field {
            Field::Type(kind) => rows[at].kind = kind,
            Field::Help(help) => rows[at].help = help.into(),
            Field::Unit(unit) => rows[at].unit = unit.into(),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_openmetrics_text_and_rejects_malformed_lines() {
        let text = "# HELP a_total Things done.\n# TYPE a_total counter\na_total{x=\"1\",y=\"q\\\"\\n\\\\\"} 3 # {id=\"1\"} 1\n\
                    a_seconds_bucket{le=\"+Inf\"} 4\nb +Inf\n# EOF\n";
        let target = Labels::from_pairs([("job", "metrolith")]);
        let mut batch = Batch::default();
        read(text, 7, &TenantId::anonymous(), &target, &mut batch).unwrap();
        let got: Vec<_> = batch
            .series
            .iter()
            .map(|s| (Labels::from_canonical(batch.labels_of(s)).unwrap().to_string(), batch.samples_of(s)[0].v))
            .collect();
        assert_eq!(
            got,
            [
                ("a_total{job=\"metrolith\", x=\"1\", y=\"q\\\"\\n\\\\\"}".to_owned(), 3.0),
                ("a_seconds_bucket{job=\"metrolith\", le=\"+Inf\"}".to_owned(), 4.0),
                ("b{job=\"metrolith\"}".to_owned(), f64::INFINITY),
            ]
        );
        assert_eq!((batch.metadata[0].kind, &*batch.metadata[0].help), (MetricType::Counter, "Things done."));
        for bad in ["a{", "a{b=\"c} 1", "a x", "1a 3", "a"] {
            assert!(read(bad, 0, &TenantId::anonymous(), &target, &mut batch).is_err(), "{bad}");
        }
    }
}
