//! HTTP/2 and gRPC on a client port, from accepting a connection to the last frame of a response.
//!
//! [`accept`] takes a connection, [`authority`] repairs its first request, and [`connection`] runs
//! HTTP on it. [`port`] routes each request to its service, behind the checks of [`guard`].
//! [`contained`] catches panics, [`leaving`] sends large responses, and [`ending`] closes streams
//! when the node stops. [`reconnect`] closes a connection after certain errors. [`joining`] lets
//! flow control apply to bursts of small messages.

mod accept;
mod authority;
mod connection;
mod contained;
mod ending;
mod guard;
mod joining;
mod leaving;
mod port;
mod reconnect;
mod splice;

pub use guard::{Guard, Guarded, Wording};
pub use leaving::Leaving;
pub use port::{Direct, Port};
pub use reconnect::Reconnect;
pub use splice::{LongMessages, Splice};
