//! Converts a configuration value, such as `512MiB` or `a,b`, into the type of its key.
//!
//! The type is inferred from the key's default and from the unit in its name. A new key in any
//! section therefore accepts the same notations as all others.

use holdfast_model::setting::{self, unquoted};
use holdfast_model::{SizeError, parse_duration, parse_size};
use holdfast_runtime::net::check_reachable;
use toml::Value;

/// The beginning of a PEM file, in plain text and in Base64.
const PEM_MARKS: [&str; 2] = ["-----BEGIN", "LS0tLS1CRUdJTi"];

/// A value as the user wrote it, before conversion.
#[derive(Clone, Debug)]
pub(super) enum RawValue {
    /// The text of a variable or a flag, or of a number, Boolean or date in the file.
    Text(String),
    /// A string, array or table of the file.
    Toml(Value),
}

impl RawValue {
    /// Returns the value for a message, or `None` if it may be a secret.
    pub(super) fn shown(&self) -> Option<String> {
        let shown = match self {
            Self::Text(text) | Self::Toml(Value::String(text)) => format!("{text:?}"),
            Self::Toml(value) => value.to_string(),
        };
        (!is_secret(&shown)).then_some(shown)
    }
}

/// Whether `text` contains a private key or a password.
pub(super) fn is_secret(text: &str) -> bool {
    is_pem(text) || setting::has_credentials(text)
}

fn is_pem(text: &str) -> bool {
    PEM_MARKS.iter().any(|mark| text.contains(mark))
}

/// The type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    Boolean,
    Count,
    Fraction,
    Milliseconds,
    Bytes,
    BytesPerSecond,
    Text,
    /// Text in which single quotes are kept, because the location of data depends on it. A node
    /// that has run with the quotes would not find its directory without them.
    Literal,
    /// One of a fixed set of lowercase words.
    Choice,
    LogLevel,
    /// An address to listen on.
    Listen,
    /// An address that the node publishes for others to connect to.
    Advertise,
    /// The address of the HTTP port. It is only displayed, so any text is valid.
    Link,
    List,
    /// A list of additional ports, which another crate parses.
    Ports,
    /// A list of the peer addresses of other nodes.
    Seeds,
    HostNames,
    Table,
}

impl ValueKind {
    /// Returns the type of the dotted `key`.
    pub(super) fn of(key: &str, default: &Value) -> Self {
        let has_unit = |unit: &str| key.split(['.', '_']).any(|word| word == unit);
        match (key, default) {
            ("node.data_dir" | "node.zone" | "audit.file", _) => Self::Literal,
            ("tls.client_certificates" | "audit.level" | "audit.keys" | "audit.when_full", _) => {
                Self::Choice
            }
            ("cluster.splits", _) => Self::Choice,
            ("log.level", _) => Self::LogLevel,
            ("listen.client" | "listen.peer" | "listen.http", _) => Self::Listen,
            ("advertise.client" | "advertise.peer", _) => Self::Advertise,
            ("advertise.http", _) => Self::Link,
            ("cluster.seeds" | "cluster.founders", _) => Self::Seeds,
            ("listen.http_names", _) => Self::HostNames,
            (_, Value::Boolean(_)) => Self::Boolean,
            (_, Value::Integer(_)) if has_unit("ms") => Self::Milliseconds,
            (_, Value::Integer(_)) if key.ends_with("bytes_per_second") => Self::BytesPerSecond,
            (_, Value::Integer(_)) if has_unit("bytes") => Self::Bytes,
            (_, Value::Integer(_)) => Self::Count,
            (_, Value::Float(_)) => Self::Fraction,
            (_, Value::Array(_)) if key.contains(".listen") => Self::Ports,
            (_, Value::Array(_)) => Self::List,
            (_, Value::Table(_)) => Self::Table,
            (_, Value::String(_) | Value::Datetime(_)) => Self::Text,
        }
    }

    /// Whether values are addresses that carry requests.
    pub(super) fn is_address(self) -> bool {
        matches!(self, Self::Listen | Self::Advertise | Self::Seeds | Self::Ports)
    }

    /// The valid forms, to follow "must be".
    fn form(self) -> &'static str {
        match self {
            Self::Boolean => "true or false",
            Self::Count => "a whole number such as 10",
            Self::Fraction => "a number such as 1.5",
            Self::Milliseconds => "a duration such as 10m or 1.5s, or a number of milliseconds",
            Self::Bytes => "a size such as 512MiB or 2GB, or a number of bytes",
            Self::BytesPerSecond => "a rate such as 64MiB/s, or a number of bytes per second",
            Self::Text | Self::Literal | Self::Choice | Self::LogLevel => "one string in quotes",
            Self::Listen => "one address such as 127.0.0.1:7401",
            Self::Advertise | Self::Link => "one address such as db1.example.org:7401",
            Self::List => "a list such as a,b or [\"a\", \"b\"]",
            Self::Ports => "a list such as 127.0.0.1:2379=etcd,127.0.0.1:2380=other",
            Self::Seeds => "a list of addresses such as a:7411,b:7411",
            Self::HostNames => "a list of host names such as kv.example.org,kv",
            Self::Table => "a table such as orders=all,cache=off",
        }
    }

    /// The unit of the numbers in a message about the range of a key.
    pub(super) fn unit(self) -> Option<&'static str> {
        match self {
            Self::Milliseconds => Some("in milliseconds; units such as 10s or 5m are accepted"),
            Self::Bytes | Self::BytesPerSecond => {
                Some("in bytes; units such as 512MiB are accepted")
            }
            _ => None,
        }
    }

    /// Converts `written`.
    ///
    /// # Errors
    /// The problem, with a valid form. It does not repeat the value.
    pub(super) fn convert(self, written: &RawValue) -> Result<Value, String> {
        let is_address = self.is_address() || self == Self::HostNames;
        if is_address && written.shown().is_none() {
            return Err(format!("must be {}, without credentials", self.form()));
        }
        match (self, written) {
            (Self::Text, RawValue::Text(text) | RawValue::Toml(Value::String(text)))
                if is_pem(text) =>
            {
                Err("must be the path of a PEM file, not its content".to_owned())
            }
            (Self::Text | Self::Literal, RawValue::Toml(text @ Value::String(_))) => {
                Ok(text.clone())
            }
            (_, RawValue::Text(text) | RawValue::Toml(Value::String(text))) => self.parse(text),
            (_, RawValue::Toml(value)) => self.collection(value).ok_or_else(|| self.problem()),
        }
    }

    fn problem(self) -> String {
        format!("must be {}", self.form())
    }

    fn parse(self, text: &str) -> Result<Value, String> {
        let plain = unquoted(text);
        Ok(match self {
            Self::Text => plain.into(),
            Self::Literal => without_double_quotes(text.trim()).into(),
            Self::Choice => plain.to_ascii_lowercase().into(),
            Self::LogLevel => log_level(plain).into(),
            Self::Listen => setting::listen_address(plain).into(),
            Self::Advertise => setting::address(plain).into(),
            Self::Link => {
                let address = setting::address(plain);
                Value::from(if check_reachable(address).is_ok() { address } else { plain })
            }
            // Quotes around a value may hide further TOML, as in `'["a:7411"]'`.
            _ => match toml_value(text.trim()) {
                Some(Value::String(inner)) => self.parse_typed(unquoted(&inner))?,
                _ => self.parse_typed(plain)?,
            },
        })
    }

    /// Parses text without quotes as a value that is not a string.
    fn parse_typed(self, text: &str) -> Result<Value, String> {
        let toml = toml_value(text);
        let whole = || whole_number(text, toml.as_ref());
        let value = match self {
            Self::Boolean => {
                let boolean = toml.as_ref().and_then(Value::as_bool);
                boolean.or_else(|| setting::boolean(text)).map(Value::from)
            }
            Self::Fraction => {
                let number = toml.clone().filter(|value| value.is_float() || value.is_integer());
                number.or_else(|| text.parse().ok().map(Value::Float))
            }
            Self::Count => whole().map(Value::from),
            Self::Milliseconds => whole().or_else(|| milliseconds(text)).map(Value::from),
            Self::Bytes | Self::BytesPerSecond => {
                let size = text.strip_suffix("/s").filter(|_| self == Self::BytesPerSecond);
                match (whole(), parse_size(size.unwrap_or(text))) {
                    (Some(bytes), _) => Some(bytes.into()),
                    (_, Err(error @ SizeError::Ambiguous { .. })) => return Err(error.to_string()),
                    (_, bytes) => bytes.ok().and_then(|b| b.try_into().ok()).map(Value::Integer),
                }
            }
            _ => match toml.as_ref().filter(|value| value.is_array() || value.is_table()) {
                Some(collection) => self.collection(collection),
                None if self == Self::Table => table(text).and_then(|t| self.collection(&t)),
                None if text.contains('{') => None,
                None => self.collection(&setting::items(text).collect::<Vec<_>>().into()),
            },
        };
        value.ok_or_else(|| self.problem())
    }

    /// Converts the items of an array or a table. `None` if the key has another type.
    fn collection(self, value: &Value) -> Option<Value> {
        match (self, value) {
            (Self::List | Self::Ports, Value::Array(_)) => Some(value.clone()),
            (Self::Seeds | Self::HostNames, Value::Array(list)) => {
                let texts: Vec<&str> = list.iter().map(Value::as_str).collect::<Option<_>>()?;
                let bare = if self == Self::Seeds { setting::address } else { host_name };
                // Templates leave empty items if they have none to fill in; those are dropped.
                let items = texts.into_iter().flat_map(setting::items).map(bare);
                Some(items.collect::<Vec<_>>().into())
            }
            (Self::Table, Value::Table(table)) => {
                let entry = |(name, choice): (&String, &Value)| {
                    Some((name.clone(), Value::from(choice.as_str()?.to_ascii_lowercase())))
                };
                table.iter().map(entry).collect::<Option<_>>().map(Value::Table)
            }
            _ => None,
        }
    }
}

fn toml_value(text: &str) -> Option<Value> {
    format!("value = {text}").parse::<toml::Table>().ok()?.remove("value")
}

fn without_double_quotes(text: &str) -> &str {
    text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text)
}

/// Returns the number that `text` stands for, if it is whole and not negative. `toml` is the same
/// text as a TOML value.
fn whole_number(text: &str, toml: Option<&Value>) -> Option<i64> {
    let number = match toml {
        Some(Value::Integer(number)) => *number,
        // Helm writes large numbers as `1.073741824e+09`. The point in `10.000` may separate
        // thousands, so that form is refused.
        Some(Value::Float(number)) if text.contains(['e', 'E']) || text.ends_with(".0") => {
            number.to_string().parse().ok()?
        }
        _ => text.parse().ok()?,
    };
    (number >= 0).then_some(number)
}

/// Parses a duration with units, if it is a whole number of milliseconds. Rounding could make it 0,
/// which turns some features off.
fn milliseconds(text: &str) -> Option<i64> {
    // The parser takes a number without a unit for seconds.
    let duration = parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic))?;
    let is_whole = duration.subsec_nanos().is_multiple_of(1_000_000);
    duration.as_millis().try_into().ok().filter(|_| is_whole)
}

/// Parses `a=x,b=y`, also in braces or as JSON.
fn table(text: &str) -> Option<Value> {
    let pairs = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
    let entry = |pair: &str| {
        let (name, value) = pair.split_once(['=', ':'])?;
        Some((unquoted(name).to_owned(), Value::from(unquoted(value))))
    };
    let pairs = pairs.split([',', '\n']).filter(|pair| !pair.trim().is_empty());
    pairs.map(entry).collect::<Option<_>>().map(Value::Table)
}

/// Returns the host of a name that may have a scheme and a port.
fn host_name(text: &str) -> &str {
    let address = setting::address(text);
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => address,
    }
}

/// Writes the levels of a log filter as the logger knows them. Names of modules keep their case.
fn log_level(text: &str) -> String {
    let directive = |part: &str| {
        let (module, level) = part.split_at(part.rfind('=').map_or(0, |at| at + 1));
        format!("{module}{}", level.to_ascii_lowercase().replace("warning", "warn"))
    };
    text.split(',').map(directive).collect::<Vec<_>>().join(",")
}
