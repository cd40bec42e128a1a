//! Parses the location of a backup store: a directory, or a URL such as `s3://BUCKET/PATH`.

use std::fmt;
use std::path::PathBuf;

use crate::Error;

const EXPECTED: &str = "give a directory, or a URL that begins with s3://, gs:// or az://";

/// A provider of object stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    const ALL: [Self; 3] = [Self::S3, Self::Google, Self::Azure];

    fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Google => "gs",
            Self::Azure => "az",
        }
    }
}

/// A directory in a bucket of an object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bucket {
    pub(crate) provider: Provider,
    pub(crate) name: String,
    /// The components of the directory's path.
    pub(crate) directory: Vec<String>,
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.provider.scheme(), self.name)?;
        self.directory.iter().try_for_each(|part| write!(f, "/{part}"))
    }
}

/// The location of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Directory(PathBuf),
    Bucket(Bucket),
}

impl Location {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        if text.trim().is_empty() {
            return Err(Error(format!("the store is empty; {EXPECTED}")));
        }
        holdfast_terminal::files::check_named(text.as_ref()).map_err(|_| {
            Error(format!("a store cannot be standard input or output; {EXPECTED}"))
        })?;
        let is_scheme = |scheme: &str| scheme.chars().all(|c| c.is_ascii_alphanumeric());
        let Some((scheme, rest)) = text.trim().split_once(':').filter(|(s, _)| is_scheme(s)) else {
            return Ok(Self::Directory(text.into()));
        };
        let scheme = scheme.to_ascii_lowercase();
        let provider = Provider::ALL.into_iter().find(|known| known.scheme() == scheme);
        match (provider, rest.strip_prefix("//")) {
            (Some(provider), Some(rest)) => Ok(Self::Bucket(bucket(provider, rest)?)),
            // A backup must not end up on the local disk because of a typing error.
            (Some(_), None) => {
                Err(Error(format!("a URL begins with {scheme}://, with two slashes")))
            }
            (None, Some(path)) if scheme == "file" && path.starts_with('/') => {
                Ok(Self::Directory(path.into()))
            }
            (None, Some(_)) if scheme.starts_with("http") => Err(Error(format!(
                "a store cannot be an {scheme}:// URL; give s3://BUCKET/PATH, and the URL of the \
                 server with --store-endpoint"
            ))),
            (None, Some(_)) => Err(Error(format!("{scheme}:// is not supported; {EXPECTED}"))),
            (None, None) => Ok(Self::Directory(text.into())),
        }
    }
}

fn bucket(provider: Provider, text: &str) -> Result<Bucket, Error> {
    // The text is not quoted, because it may contain a secret.
    if text.contains(['@', '?', '#']) {
        return Err(Error(
            "the URL of a store has only a bucket and a path, without @, ? or #; pass credentials \
             in the environment or with --credentials-file"
                .into(),
        ));
    }
    let (name, path) = text.split_once('/').unwrap_or((text, ""));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err(Error(format!(
            "{name:?} is not the name of a bucket; give {}://BUCKET/PATH, and the address of \
             another server with --store-endpoint",
            provider.scheme()
        )));
    }
    let directory: Vec<String> =
        path.split('/').filter(|p| !p.is_empty()).map(Into::into).collect();
    if directory.iter().any(|part| part == "." || part == ".." || part.contains(char::is_control)) {
        return Err(Error(format!("the path {path:?} contains `.`, `..` or a control character")));
    }
    Ok(Bucket { provider, name: name.into(), directory })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_and_paths_are_told_apart() {
        for (text, shown) in [
            ("s3://b", "s3://b"),
            ("S3://b/", "s3://b"),
            (" gs://b.c//x/y z/ ", "gs://b.c/x/y z"),
            ("az://b/größe", "az://b/größe"),
        ] {
            let Ok(Location::Bucket(bucket)) = Location::parse(text) else { panic!("{text}") };
            assert_eq!(bucket.to_string(), shown);
        }
        for (text, path) in [("b", "b"), ("./s3://b", "./s3://b"), ("file:///b", "/b")] {
            assert_eq!(Location::parse(text), Ok(Location::Directory(path.into())));
        }
    }

    #[test]
    fn a_mistyped_url_is_not_taken_for_a_directory() {
        let texts =
            ["", "s3:/b", "s3:b", "s3://", "s4://b", "https://b", "s3://b/../c", "file://b"];
        for text in texts.into_iter().chain(["s3://host:9000/b"]) {
            assert!(Location::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn credentials_in_a_url_are_not_repeated() {
        for text in ["s3://id:secret@b/p", "az://b/p?sig=secret", "https://id:secret@b"] {
            assert!(!Location::parse(text).unwrap_err().to_string().contains("secret"));
        }
    }
}
