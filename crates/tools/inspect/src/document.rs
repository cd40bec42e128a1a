//! The report of `holdfast inspect`, printed as text or as JSON. It has one section for each file
//! or directory, with facts and tables, followed by the damage that was found.

use std::path::Path;

use serde_json::{Map, Value, json};

use holdfast_terminal::output::Table;

/// Facts, tables and problems, in the order in which they were found.
#[derive(Debug, Default)]
pub struct Document {
    sections: Vec<Section>,
    /// The path, offset and description of each damage.
    problems: Vec<[String; 3]>,
}

#[derive(Debug)]
struct Section {
    title: String,
    facts: Vec<(&'static str, Value)>,
    lists: Vec<List>,
}

/// A table of the document.
#[derive(Debug)]
pub struct List {
    name: &'static str,
    columns: Vec<&'static str>,
    rows: Vec<Vec<Value>>,
}

impl List {
    /// Creates an empty table.
    pub fn new(name: &'static str, columns: &[&'static str]) -> Self {
        Self { name, columns: columns.to_vec(), rows: Vec::new() }
    }

    /// Adds a row with one cell per column.
    pub fn row(&mut self, cells: Vec<Value>) {
        debug_assert_eq!(cells.len(), self.columns.len());
        self.rows.push(cells);
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    fn text(&self, limit: usize) -> String {
        let mut table = Table::of(&self.columns);
        for row in self.rows.iter().take(limit) {
            table.row(row.iter().map(plain).collect());
        }
        let left = self.rows.len().saturating_sub(limit);
        let more = if left > 0 { format!("… {left} more (--limit)\n") } else { String::new() };
        format!("\n{}\n{}{more}", self.name, table.render())
    }

    fn json(&self) -> Value {
        let row = |cells: &Vec<Value>| {
            let fields = self.columns.iter().map(|column| (*column).to_owned()).zip(cells.clone());
            Value::Object(fields.collect())
        };
        self.rows.iter().map(row).collect()
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    }
}

impl Document {
    /// Creates an empty document about `path`.
    pub fn of(path: &Path) -> Self {
        let mut document = Self::default();
        document.section(path, "inspected");
        document
    }

    /// Begins a section about the file or directory `path`, which is of this `kind`.
    pub fn section(&mut self, path: &Path, kind: &str) {
        if self
            .sections
            .last()
            .is_some_and(|section| section.facts.is_empty() && section.lists.is_empty())
        {
            self.sections.pop();
        }
        let title = format!("{kind} {}", path.display());
        self.sections.push(Section { title, facts: Vec::new(), lists: Vec::new() });
    }

    /// Adds a named value to the current section.
    pub fn fact(&mut self, name: &'static str, value: impl Into<Value>) {
        if let Some(section) = self.sections.last_mut() {
            section.facts.push((name, value.into()));
        }
    }

    /// Adds a table to the current section.
    pub fn list(&mut self, list: List) {
        if let Some(section) = self.sections.last_mut() {
            section.lists.push(list);
        }
    }

    /// Reports damage at `offset` of the file `path`.
    pub fn problem(&mut self, path: &Path, offset: u64, what: &str) {
        self.problems.push([path.display().to_string(), offset.to_string(), what.to_owned()]);
    }

    /// Whether anything is damaged.
    pub fn is_damaged(&self) -> bool {
        !self.problems.is_empty()
    }

    /// Returns the document as text, with at most `limit` rows of each table.
    pub fn text(&self, limit: usize) -> String {
        let mut out = String::new();
        for section in &self.sections {
            out.push_str(&format!("{}\n", section.title));
            for (name, value) in &section.facts {
                out.push_str(&format!("  {name}: {}\n", plain(value)));
            }
            for list in section.lists.iter().filter(|list| list.len() > 0) {
                out.push_str(&list.text(limit));
            }
            out.push('\n');
        }
        for [path, offset, what] in &self.problems {
            out.push_str(&format!("DAMAGED {path} at byte {offset}: {what}\n"));
        }
        if self.problems.is_empty() {
            out.push_str("no damage found\n");
        }
        out
    }

    /// Returns the document as JSON.
    pub fn json(&self) -> String {
        let section = |section: &Section| {
            let mut fields = Map::new();
            fields.insert("title".into(), json!(section.title));
            for (name, value) in &section.facts {
                fields.insert(name.replace(' ', "_"), value.clone());
            }
            for list in &section.lists {
                fields.insert(list.name.replace(' ', "_"), list.json());
            }
            Value::Object(fields)
        };
        let sections: Vec<_> = self.sections.iter().map(section).collect();
        let problem = |[path, offset, what]: &[String; 3]| {
            let offset: u64 = offset.parse().unwrap_or(0);
            json!({ "file": path, "offset": offset, "what": what })
        };
        let problems: Vec<_> = self.problems.iter().map(problem).collect();
        json!({ "parts": sections, "problems": problems }).to_string()
    }
}
