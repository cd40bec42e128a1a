//! The files with credentials and CA certificates for an object store. They can be reloaded,
//! because they may be rotated while a backup schedule runs.

use std::path::{Path, PathBuf};

use holdfast_terminal::files::can_be_read_again;

use crate::location::Provider;
use crate::variables::{Variables, read_text};
use crate::{Error, StoreArgs};

/// The file in a home directory that `gcloud auth application-default login` writes.
const GOOGLE_DEFAULT_FILE: &str = ".config/gcloud/application_default_credentials.json";
/// The variables with the path of a key of Google Cloud.
const GOOGLE_VARIABLES: [&str; 3] =
    ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"];

/// The contents of the files at one time.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secrets {
    pub(crate) credentials: Option<Text>,
    pub(crate) ca: Option<Text>,
    /// Files that the library reads itself. They are here only so that a change is noticed.
    others: Vec<Text>,
}

/// A file with its content.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Text {
    /// The flag or description by which error messages refer to it.
    option: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    /// Whether it can be read again, unlike a pipe.
    pub(crate) is_regular: bool,
}

impl Secrets {
    pub(crate) fn read(
        provider: Provider,
        args: &StoreArgs,
        environment: &Variables,
    ) -> Result<Self, Error> {
        let read = |option, path: &Option<PathBuf>| {
            path.as_deref().map(|path| Text::read(option, path)).transpose()
        };
        let keys = GOOGLE_VARIABLES.iter().filter_map(|name| environment.get(name));
        let keys = keys.map(PathBuf::from).chain(google_default_file(environment));
        let keys = keys.filter(|path| provider == Provider::Google && can_be_read_again(path));
        Ok(Self {
            credentials: read("--credentials-file", &args.credentials_file)?,
            ca: read("--store-ca", &args.store_ca)?,
            others: keys.filter_map(|path| Text::read("the key", &path).ok()).collect(),
        })
    }

    /// Returns the current contents. A pipe keeps the content that it had.
    pub(crate) fn read_again(&self) -> Result<Self, Error> {
        let mut current = self.clone();
        let all = current.credentials.iter_mut().chain(&mut current.ca).chain(&mut current.others);
        for file in all.filter(|file| file.is_regular) {
            file.text = read_text(file.option, &file.path)?;
        }
        Ok(current)
    }
}

impl Text {
    fn read(option: &'static str, path: &Path) -> Result<Self, Error> {
        let text = read_text(option, path)?;
        Ok(Self { option, path: path.to_owned(), text, is_regular: can_be_read_again(path) })
    }
}

/// Returns the path of the login of `gcloud`, if there is one.
pub(crate) fn google_default_file(environment: &Variables) -> Option<PathBuf> {
    let path = Path::new(environment.get("HOME")?).join(GOOGLE_DEFAULT_FILE);
    path.is_file().then_some(path)
}
