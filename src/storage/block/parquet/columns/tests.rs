//! Tests the decoder against files that the `parquet` crate writes.

use std::sync::Arc;

use arrow_array::{ArrayRef, Int32Array, Int64Array, RecordBatch, StringArray};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, Encoding};
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaDataReader};
use parquet::file::properties::WriterProperties;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::block::series::label_map;

type Row = (i32, Option<i64>, Option<String>, Vec<(String, String)>);

fn rows() -> impl Strategy<Value = Vec<Row>> {
    let row = (any::<i32>(), any::<Option<i64>>(), prop::option::of("[aé]{0,3}"), vec(("[a-c]", "[x-z]{1,4}"), 0..3));
    // Repeated rows make runs.
    vec((row, 1..20usize), 1..30).prop_map(|runs| runs.into_iter().flat_map(|(row, count)| vec![row; count]).collect())
}

/// A dictionary that outgrows `dictionary_bytes` is followed by plain pages.
fn write(
    rows: &[Row],
    page_rows: usize,
    dictionary_bytes: usize,
    compression: Compression,
) -> (Bytes, ParquetMetaData) {
    let columns: [(&str, ArrayRef); 4] = [
        ("id", Arc::new(Int32Array::from_iter_values(rows.iter().map(|row| row.0)))),
        ("number", Arc::new(Int64Array::from_iter(rows.iter().map(|row| row.1)))),
        ("text", Arc::new(StringArray::from_iter(rows.iter().map(|row| row.2.as_deref())))),
        ("map", label_map(rows.iter().map(|row| row.3.iter().map(|(name, value)| (&**name, &**value))))),
    ];
    let properties = WriterProperties::builder()
        .set_compression(compression)
        .set_write_batch_size(page_rows)
        .set_data_page_row_count_limit(page_rows)
        .set_dictionary_page_size_limit(dictionary_bytes)
        .set_column_dictionary_enabled("id".into(), false)
        .set_column_encoding("id".into(), Encoding::DELTA_BINARY_PACKED);
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties.build())).unwrap();
    writer.write(&batch).unwrap();
    let file = Bytes::from(writer.into_inner().unwrap());
    let footer = ParquetMetaDataReader::new().with_page_index_policy(PageIndexPolicy::Required).parse_and_finish(&file);
    (file, footer.unwrap())
}

fn read(file: Bytes, footer: &ParquetMetaData, rows: Range<u32>) -> Result<Vec<Row>, String> {
    let reader = ColumnReader { footer, bytes: &SparseFile::new(file.len() as u64, vec![(0, file)]), rows };
    let (ids, numbers) = (reader.required::<Integers>("id")?, reader.optional::<Integers>("number")?);
    let (texts, names, values) =
        (reader.optional::<Texts>("text")?, reader.lists::<Texts>("map", 0)?, reader.lists::<Texts>("map", 1)?);
    let row = |row: u32| {
        let text = texts.as_ref().filter(|texts| texts.cells[row as usize] != NULL);
        let map = names.list(row).zip(values.list(row)).map(|(a, b)| (names.text(a).into(), values.text(b).into()));
        let number = numbers.as_ref().and_then(|numbers| numbers.get(row));
        (ids.at(row) as i32, number, text.map(|texts| texts.text(row as usize).into()), map.collect())
    };
    Ok((0..reader.rows.len() as u32).map(row).collect())
}

proptest! {
    #[test]
    fn any_rows_read_as_written(rows in rows(), page_rows in 1..300usize, dictionary in 1..400usize, cut: (u16, u16)) {
        let (file, footer) = write(&rows, page_rows, dictionary, Compression::ZSTD(Default::default()));
        let start = usize::from(cut.0) % rows.len();
        for part in [0..rows.len(), start..start + 1 + usize::from(cut.1) % (rows.len() - start)] {
            let found = read(file.clone(), &footer, part.start as u32..part.end as u32);
            prop_assert_eq!(found.unwrap(), &rows[part]);
        }
    }

    #[test]
    fn a_damaged_page_gives_an_error_or_all_rows(rows in rows(), damage in vec(any::<(u16, u8)>(), 20)) {
        let (file, footer) = write(&rows, 100, 200, Compression::UNCOMPRESSED);
        for (at, byte) in damage {
            let mut damaged = file.to_vec();
            damaged[usize::from(at) % footer.row_group(0).compressed_size() as usize] = byte;
            match read(damaged.into(), &footer, 0..rows.len() as u32) {
                Ok(found) => prop_assert_eq!(found.len(), rows.len()),
                Err(error) => prop_assert!(error.starts_with("column "), "{}", error),
            }
        }
    }
}
