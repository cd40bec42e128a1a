//! Round trips, and files that are built by hand to mislead the reader.

use std::sync::Arc;

use holdfast_env::sim::Random;

use crate::format::{BRANCH, Header, IS_BUCKET, LEAF, Meta};
use crate::page::{Content, Page};
use crate::{Bucket, Database, Error, Planner, WriteError, Writer};

pub(crate) type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// The page size of the files that are built by hand.
pub(crate) const SMALL: usize = 512;

pub(crate) fn written(buckets: &[(&str, &Records)]) -> Vec<u8> {
    let mut planner = Planner::default();
    for (name, records) in buckets {
        planner.bucket(name.as_bytes()).unwrap();
        records.iter().for_each(|(key, value)| planner.record(key.len(), value.len()).unwrap());
    }
    let layout = planner.finish();
    let (mut writer, mut file) = (Writer::new(layout), Vec::new());
    for (name, records) in buckets {
        writer.bucket(name.as_bytes()).unwrap();
        for (key, value) in *records {
            writer.record(key, value).unwrap();
            file.extend(writer.take());
        }
    }
    file.extend(writer.finish().unwrap());
    assert_eq!(file.len() as u64, layout.size_bytes());
    file
}

pub(crate) fn numbered(count: u32, key_bytes: usize, value_bytes: usize) -> Records {
    let record = |n: u32| {
        let mut key = (2 * n).to_be_bytes().to_vec();
        key.resize(key_bytes, 7);
        (key, vec![n as u8; value_bytes])
    };
    (0..count).map(record).collect()
}

fn page(id: u64, kind: u16, elements: Vec<(Vec<u8>, Vec<u8>)>) -> Vec<u8> {
    let mut out = Vec::new();
    Header { id, kind, count: elements.len() as u16, overflow: 0 }.encode(&mut out);
    let mut offset = 16 * elements.len() as u32;
    for (fields, data) in &elements {
        let mut fields = fields.clone();
        let at = if kind == LEAF { 4 } else { 0 };
        fields[at..at + 4].copy_from_slice(&offset.to_le_bytes());
        out.extend(fields);
        offset = offset + data.len() as u32 - 16;
    }
    out.extend(elements.into_iter().flat_map(|(_, data)| data));
    out
}

pub(crate) fn leaf(id: u64, flags: u32, records: &[(&str, &[u8])]) -> Vec<u8> {
    let element = |(key, value): &(&str, &[u8])| {
        let fields = [flags, 0, key.len() as u32, value.len() as u32].map(u32::to_le_bytes);
        (fields.concat(), [key.as_bytes(), value].concat())
    };
    page(id, LEAF, records.iter().map(element).collect())
}

pub(crate) fn branch(id: u64, children: &[(&str, u64)]) -> Vec<u8> {
    let element = |(key, child): &(&str, u64)| {
        let fields = [(key.len() as u64) << 32, *child].map(u64::to_le_bytes);
        (fields.concat(), key.as_bytes().to_vec())
    };
    page(id, BRANCH, children.iter().map(element).collect())
}

/// Returns a file with the inline bucket `a`, and the bucket `b` of `pages`, whose IDs start at 3.
pub(crate) fn by_hand(pages: &[Vec<u8>]) -> Vec<u8> {
    let mut file = Vec::new();
    for id in 0..2 {
        let pages = 3 + pages.len() as u64;
        Meta { page_bytes: SMALL as u32, root: 2, pages, transaction: id }.encode(id, &mut file);
    }
    let inline = [vec![0; 16], leaf(0, 0, &[("k", b"inline")])].concat();
    let root = leaf(2, IS_BUCKET, &[("a", &inline), ("b", &3_u128.to_le_bytes())]);
    for page in [root].iter().chain(pages) {
        file.extend(page);
        file.resize(file.len().next_multiple_of(SMALL), 0);
    }
    file
}

fn bucket(file: Vec<u8>, name: &str) -> Bucket {
    Database::open(Arc::new(file)).unwrap().bucket(name.as_bytes()).unwrap().unwrap()
}

fn read(bucket: &Bucket, from: &[u8]) -> Result<Records, Error> {
    bucket.records(from).map(|record| record.map(|record| (record.key, record.value))).collect()
}

fn corruption(pages: &[Vec<u8>]) -> &'static str {
    match read(&bucket(by_hand(pages), "b"), &[]) {
        Err(Error::Corrupt { what, .. }) => what,
        other => panic!("{other:?}"),
    }
}

/// Returns the fewest children that a branch at or below `page` has.
fn fewest_children(bucket: &Bucket, page: &Page) -> usize {
    let below = page.elements.iter().filter_map(|element| match element.content {
        Content::Child(id) => Some(Page::read(&bucket.pages, id).unwrap()),
        _ => None,
    });
    let fewest = below.map(|child| fewest_children(bucket, &child)).min();
    fewest.map_or(usize::MAX, |fewest| fewest.min(page.elements.len()))
}

#[test]
fn records_of_any_size_are_read_back_from_any_key() {
    let mut random = Random::new(1);
    let shapes = [(0, 4, 0), (1, 4, 0), (20_000, 17, 60), (300, 3_000, 9), (3, 9, 3 << 20)];
    for (count, key_bytes, value_bytes) in shapes {
        let records = numbered(count, key_bytes, value_bytes);
        let bucket = bucket(written(&[("a", &Vec::new()), ("b", &records)]), "b");
        assert!(read(&bucket, &[]).unwrap() == records);
        let last = bucket.last().unwrap().map(|record| record.key);
        assert_eq!(last.as_ref(), records.last().map(|(key, _)| key));
        for _ in 0..count.min(50) {
            let index = random.below(count.into()) as usize;
            let (key, value) = &records[index];
            assert!(bucket.get(key).unwrap().as_ref() == Some(value));
            let absent = [key.as_slice(), &[0]].concat();
            assert_eq!(bucket.get(&absent).unwrap(), None);
            let next = bucket.records(&absent).next().map(|record| record.unwrap().key);
            assert_eq!(next.as_ref(), records.get(index + 1).map(|(key, _)| key));
        }
    }
}

#[test]
fn every_written_branch_has_two_children() {
    for count in 1..120 {
        let bucket = bucket(written(&[("b", &numbered(count, 900, 2_900))]), "b");
        assert!(fewest_children(&bucket, &bucket.root_page().unwrap()) >= 2, "{count} records");
    }
}

#[test]
fn values_of_half_a_page_do_not_double_the_file() {
    let file = written(&[("b", &numbered(1_000, 17, 2_100))]);
    assert!(file.len() < 2_133_000 * 8 / 7 + 32_768, "{} bytes", file.len());
}

#[test]
fn writer_refuses_what_bbolt_could_not_read() {
    let mut writer = Writer::new(Planner::default().finish());
    assert_eq!(writer.record(b"k", b""), Err(WriteError::Order));
    writer.bucket(b"b").unwrap();
    assert_eq!(writer.record(b"", b""), Err(WriteError::KeyLength(0)));
    writer.record(b"k", b"").unwrap();
    assert_eq!(writer.record(b"k", b""), Err(WriteError::Order));
    assert_eq!(writer.bucket(b"a"), Err(WriteError::Order));
    assert_eq!(writer.finish(), Err(WriteError::Unplanned));
}

#[test]
fn newer_valid_meta_page_decides() {
    let mut file = by_hand(&[leaf(3, 0, &[]), leaf(4, 0, &[])]);
    let mut newer = Vec::new();
    Meta { page_bytes: SMALL as u32, root: 4, pages: 5, transaction: 2 }.encode(0, &mut newer);
    file[..SMALL].copy_from_slice(&newer);
    let open = |file: &Vec<u8>| Database::open(Arc::new(file.clone()));
    assert!(open(&file).unwrap().bucket(b"a").unwrap().is_none());
    file[40] ^= 1;
    assert_eq!(bucket(file.clone(), "a").get(b"k").unwrap().unwrap(), b"inline");
    file[SMALL + 40] ^= 1;
    assert!(matches!(open(&file), Err(Error::NotBolt)));
}

#[test]
fn file_without_its_last_byte_is_truncated() {
    let mut file = by_hand(&[leaf(3, 0, &[])]);
    file.pop();
    let opened = Database::open(Arc::new(file));
    assert!(matches!(opened, Err(Error::Truncated { expected: 2_048, given: 2_047 })));
}

#[test]
fn cycles_and_shared_subtrees_are_corrupt() {
    assert_eq!(corruption(&[branch(3, &[("k", 3)])]), "its tree refers to a page twice");
    let chain = |children: usize, last: u64| {
        let branches = (3..last).map(|id| branch(id, &vec![("k", id + 1); children]));
        branches.chain([leaf(last, 0, &[])]).collect::<Vec<_>>()
    };
    // A walk would visit the leaf 20^37 times.
    assert_eq!(corruption(&chain(20, 40)), "its tree refers to a page twice");
    assert_eq!(corruption(&chain(1, 60)), "its tree is too deep or has a cycle");
}

#[test]
fn keys_outside_of_their_branch_are_corrupt() {
    for (left, right) in [("m", "n"), ("b", "c")] {
        let root = branch(3, &[("a", 4), ("m", 5)]);
        let pages = [root, leaf(4, 0, &[(left, b"")]), leaf(5, 0, &[(right, b"")])];
        assert_eq!(corruption(&pages), "its keys are out of order");
    }
}

#[test]
fn no_field_of_a_page_is_trusted() {
    let changes = [
        (0, "it has the ID of another page"),
        (8, "it is neither a leaf nor a branch with children"),
        (12, "it extends beyond the pages in use"),
        (28, "an element overlaps another one or the end of the page"),
        (47, "an element overlaps another one or the end of the page"),
    ];
    for (at, what) in changes {
        let mut page = leaf(3, 0, &[("a", b"1"), ("b", b"2")]);
        page[at] += 1;
        assert_eq!(corruption(&[page]), what, "byte {at}");
    }
    assert_eq!(corruption(&[branch(3, &[("k", 1)])]), "it is not among the pages in use");
}

#[test]
fn last_record_is_found_before_an_empty_leaf() {
    let pages = [branch(3, &[("a", 4), ("m", 5)]), leaf(4, 0, &[("b", b"")]), leaf(5, 0, &[])];
    assert_eq!(bucket(by_hand(&pages), "b").last().unwrap().unwrap().key, b"b");
}
