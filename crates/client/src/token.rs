//! The token that a client sends with its requests: a fixed one, or the result of a function.

use std::fmt;
use std::io;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use holdfast_model::setting::unquoted;
use http::HeaderValue;

use crate::error::Error;

/// A function of the application that returns the current token.
pub(crate) type TokenFunction = Arc<dyn Fn() -> io::Result<String> + Send + Sync>;

/// The token of a client, if any; shared by all its connections.
#[derive(Clone, Default)]
pub(crate) struct Token(Arc<ArcSwapOption<Source>>);

enum Source {
    Fixed(HeaderValue),
    Function(TokenFunction),
}

impl Token {
    /// Sends `token` from the next request on; an empty one removes it.
    pub(crate) fn set(&self, token: &str) -> Result<(), Error> {
        let header = header_of(token).map_err(Error::Invalid)?;
        self.0.store(header.map(|header| Arc::new(Source::Fixed(header))));
        Ok(())
    }

    /// Calls `function` for each request from the next on.
    pub(crate) fn set_function(&self, function: TokenFunction) {
        self.0.store(Some(Arc::new(Source::Function(function))));
    }

    /// Sends what `other` sends now, from the next request on.
    pub(crate) fn copy_from(&self, other: &Self) {
        self.0.store(other.0.load_full());
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load().is_some()
    }

    /// Returns the value of the `authorization` header, or the reason why a request cannot be sent
    /// at the moment.
    pub(crate) fn header(&self) -> Result<Option<HeaderValue>, String> {
        match self.0.load().as_deref() {
            None => Ok(None),
            Some(Source::Fixed(header)) => Ok(Some(header.clone())),
            Some(Source::Function(function)) => {
                let token = function().map_err(|error| format!("cannot get a token: {error}"))?;
                // A file that is being replaced may be empty for a moment.
                let empty = || "the token function returned an empty token".to_owned();
                header_of(&token)?.ok_or_else(empty).map(Some)
            }
        }
    }
}

// A token in a log could be used by anyone who reads it.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

fn header_of(token: &str) -> Result<Option<HeaderValue>, String> {
    // A token that was read from a file usually ends in a newline.
    let token = unquoted(token);
    if token.is_empty() {
        return Ok(None);
    }
    // The token is a secret, so the error does not repeat it.
    let text = "token contains invalid characters; it must be one line of text";
    let mut header = HeaderValue::from_str(token).map_err(|_| text.to_owned())?;
    header.set_sensitive(true);
    Ok(Some(header))
}
