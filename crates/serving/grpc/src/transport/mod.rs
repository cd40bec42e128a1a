//! HTTP/2 and gRPC on a client port, from accepting a connection to the last frame of a response.
//!
//! A request passes these modules in order:
//! * [`accept`] accepts a connection, and gives it to a reactor.
//! * [`limit`] shares the limit on connections among the clients.
//! * [`authority`] repairs the first request of old etcd clients.
//! * [`joining`] merges small frames, so that flow control applies to bursts of small messages.
//! * [`socket`] stops reading requests while the client reads no responses.
//! * [`connection`] runs the HTTP server, and charges streams and responses to their keyspace.
//! * [`port`] routes the request to its service.
//! * [`guard`] checks the size and framing of its messages.
//!
//! These modules handle the response:
//! * [`contained`] catches panics.
//! * [`paced`] sends large responses in pieces.
//! * [`splice`] sends messages that are too long to encode at once.
//! * [`shutdown`] ends streams when the node stops.
//! * [`reconnect`] closes the connection after certain errors.

mod accept;
mod authority;
mod connection;
mod contained;
mod guard;
mod joining;
mod limit;
mod paced;
mod port;
mod reconnect;
mod shutdown;
mod socket;
mod splice;

pub use accept::Acceptor;
pub use guard::{Guard, Guarded, ToStatus};
pub use limit::ConnectionLimit;
pub use paced::PacedBody;
pub use port::{Direct, Port};
pub use reconnect::Reconnect;
pub use splice::{LongMessages, Splice};
