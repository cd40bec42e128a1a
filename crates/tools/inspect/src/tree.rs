//! Inspects the files of the storage engine (an LSM tree): tables, blob files, manifests and whole
//! directories. The findings go into a [`Document`], the report.
//!
//! A *family* is a column family, and a *blob file* holds large values. A file's *birth* is its
//! unique ID. The *watermark* (`floor`) is the oldest revision that can be read, and the *span
//! epoch* increases when the range (shard) splits.
//!
//! A record's *sequence* is its sequence number, and its *ordinal* is its position among the
//! records with that number. *Garbage* records can be dropped once the watermark has passed them.

use std::path::Path;

use anyhow::Result;
use holdfast_env::Disk;
use holdfast_lsm::inspect::{
    self, InspectedFile, InspectedManifest, InspectedRecord, InspectedTable, InspectedValue,
    Problem, Section,
};
use holdfast_terminal::output::readable;
use serde_json::{Value, json};

use super::OutputOptions;
use super::document::{Document, List};
use super::secrets::{SECRET, is_secret_record};

/// Maximum number of bytes that are shown of a key or value.
const SHOWN_BYTES_MAX: usize = 64;

/// Returns the beginning of `bytes`, escaped, and their length if some are omitted.
pub fn preview(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(start) if bytes.len() > SHOWN_BYTES_MAX => {
            format!("{}… ({} bytes)", start.escape_ascii(), bytes.len())
        }
        _ => readable(bytes),
    }
}

/// Inspects one table.
pub fn table(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    let columns = ["family", "key", "sequence", "ordinal", "value"];
    let mut records = List::new("records", &columns);
    let found = inspect::table(disk, path, options.verify || options.dump, &mut |record| {
        if !options.dump || records.len() >= options.limit {
            return false;
        }
        records.row(row(&record));
        true
    })?;
    document.section(path, "table");
    document.fact("bytes", found.bytes);
    document.fact("birth", format!("{:032x}", found.unique_id));
    document.fact("format", found.format);
    document.fact("watermark", found.floor);
    document.fact("garbage records", found.garbage);
    document.fact("span epoch", found.span_epoch);
    document.fact("range tombstones", found.range_tombstones);
    document.list(families(&found));
    document.list(sizes(&found));
    document.list(sections(&found.sections));
    document.list(records);
    problems(&found.problems, document);
    Ok(())
}

fn row(record: &InspectedRecord) -> Vec<Value> {
    let value = match &record.value {
        InspectedValue::Tombstone => "(deleted)".to_owned(),
        InspectedValue::Inline(_) if is_secret_record(record.family, &record.key) => SECRET.into(),
        InspectedValue::Inline(value) => preview(value),
        InspectedValue::Blob { file, bytes } => format!("({bytes} bytes in blob file {file})"),
    };
    vec![
        json!(record.family.name()),
        json!(preview(&record.key)),
        json!(record.seq),
        json!(record.ordinal),
        json!(value),
    ]
}

fn families(table: &InspectedTable) -> List {
    let columns = [
        "family",
        "blocks",
        "records",
        "tombstones",
        "raw bytes",
        "sequence min",
        "sequence max",
        "key min",
        "key max",
    ];
    let mut list = List::new("families", &columns);
    for f in &table.families {
        list.row(vec![
            json!(f.family.name()),
            json!(f.blocks),
            json!(f.records),
            json!(f.tombstones),
            json!(f.raw_bytes),
            json!(f.seqs.0),
            json!(f.seqs.1),
            json!(preview(&f.keys.0)),
            json!(preview(&f.keys.1)),
        ]);
    }
    list
}

fn sizes(table: &InspectedTable) -> List {
    let mut list = List::new("value sizes", &["below bytes", "records"]);
    for (exponent, count) in table.value_sizes.iter().enumerate().filter(|(_, count)| **count > 0) {
        list.row(vec![json!(1_u64 << exponent), json!(count)]);
    }
    list
}

fn sections(sections: &[Section]) -> List {
    let mut list = List::new("sections", &["section", "offset", "bytes", "checksum"]);
    for section in sections {
        let checked = if section.is_checked { "ok" } else { "not read" };
        list.row(vec![
            json!(section.name),
            json!(section.offset),
            json!(section.bytes),
            json!(checked),
        ]);
    }
    list
}

fn problems(problems: &[Problem], document: &mut Document) {
    for problem in problems {
        document.problem(&problem.path, problem.offset, &problem.what);
    }
}

/// Inspects one manifest.
pub fn manifest(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    let found = inspect::manifest(disk, path)?;
    document.section(path, "manifest");
    state(&found, options, document);
    problems(&found.problems, document);
    Ok(())
}

fn state(found: &InspectedManifest, options: OutputOptions, document: &mut Document) {
    document.fact("bytes", found.bytes);
    document.fact("records", found.edits.len());
    document.fact("revision", found.point.revision.0);
    document.fact("applied index", found.point.index.0);
    document.fact("floor", found.floor);
    document.fact("torn tail", found.is_torn);
    let mut files = List::new("files", &["level", "number", "bytes", "birth", "checksum"]);
    for file in &found.files {
        files.row(vec![
            json!(level(file)),
            json!(file.number),
            json!(file.bytes),
            json!(format!("{:032x}", file.unique_id)),
            json!(format!("{:016x}", file.checksum)),
        ]);
    }
    document.list(files);
    let columns = ["offset", "bytes", "revision", "applied", "added", "removed"];
    let mut edits = List::new("edits", &columns);
    for edit in found.edits.iter().filter(|_| options.dump).take(options.limit) {
        let added: Vec<_> = edit.added.iter().map(|file| file.number.to_string()).collect();
        let removed: Vec<_> = edit.removed.iter().map(u64::to_string).collect();
        edits.row(vec![
            json!(edit.offset),
            json!(edit.bytes),
            json!(edit.point.revision.0),
            json!(edit.point.index.0),
            json!(added.join(" ")),
            json!(removed.join(" ")),
        ]);
    }
    document.list(edits);
}

fn level(file: &InspectedFile) -> String {
    file.level.map_or_else(|| "blob".to_owned(), |level| level.to_string())
}

/// Inspects one blob file.
pub fn blob(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    let found = inspect::blob(disk, path, options.verify || options.dump)?;
    document.section(path, "blob file");
    document.fact("bytes", found.bytes);
    document.fact("birth", format!("{:032x}", found.unique_id));
    document.fact("live bytes", found.live_bytes);
    if options.verify {
        // Only tables know where values begin: the output shows how many bytes are not checked.
        let checked: u64 = found.sections.iter().map(|section| section.bytes).sum();
        document.fact("unchecked bytes", found.bytes.saturating_sub(checked));
    }
    document.list(sections(&found.sections));
    problems(&found.problems, document);
    Ok(())
}

/// Inspects an engine's directory.
pub fn directory(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    let found = inspect::directory(disk, path, options.verify)?;
    document.section(path, "engine");
    document.fact("generation", found.generation);
    state(&found.manifest, options, document);
    let columns = ["level", "number", "bytes", "records", "tombstones", "key min", "key max"];
    let mut tables = List::new("tables", &columns);
    for (file, table) in &found.tables {
        let first = table.families.first();
        let last = table.families.last();
        tables.row(vec![
            json!(level(file)),
            json!(file.number),
            json!(file.bytes),
            json!(table.families.iter().map(|f| f.records).sum::<u64>()),
            json!(table.families.iter().map(|f| f.tombstones).sum::<u64>()),
            json!(first.map(|f| format!("{}/{}", f.family.name(), preview(&f.keys.0)))),
            json!(last.map(|f| format!("{}/{}", f.family.name(), preview(&f.keys.1)))),
        ]);
    }
    document.list(tables);
    let mut blobs = List::new("blob files", &["number", "bytes", "live bytes"]);
    for (file, _) in &found.blobs {
        let used = |table: &InspectedTable| {
            let references = table.blobs.iter().filter(|(number, _)| *number == file.number);
            references.map(|(_, bytes)| bytes).sum::<u64>()
        };
        let live: u64 = found.tables.iter().map(|(_, table)| used(table)).sum();
        blobs.row(vec![json!(file.number), json!(file.bytes), json!(live)]);
    }
    document.list(blobs);
    let mut strays = List::new("strays", &["file"]);
    for path in &found.strays {
        strays.row(vec![json!(path.display().to_string())]);
    }
    document.list(strays);
    problems(&found.problems, document);
    if options.dump {
        let generation = path.join(format!("gen-{:010}", found.generation));
        for (file, _) in &found.tables {
            table(disk, &generation.join(format!("{:010}.tbl", file.number)), options, document)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_lsm::Family;

    use super::*;

    #[test]
    fn a_dump_shows_values_unless_they_are_secret() {
        for (key, expected) in [("etcd/auth/user/root", SECRET), ("etcd/auth/role/root", "value")] {
            let value = InspectedValue::Inline("value".into());
            let record = InspectedRecord {
                family: Family::Meta,
                key: key.into(),
                seq: 1,
                ordinal: 0,
                value,
            };
            assert_eq!(row(&record).last(), Some(&json!(expected)));
        }
    }
}
