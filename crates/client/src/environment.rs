//! The clock, randomness and network of a client, bundled.

use std::sync::Arc;

use holdfast_env::real::{RealClock, RealEntropy};
use holdfast_env::{Clock, Entropy};
use holdfast_runtime::net::{Net, RealNet};

/// The clock, source of randomness and network that a client uses. The default uses the real ones,
/// and simulations replace them.
#[derive(Clone, Debug)]
pub struct Environment {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for client ids and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// The network.
    pub net: Arc<dyn Net>,
}

impl Default for Environment {
    fn default() -> Self {
        Self { clock: Arc::new(RealClock), entropy: Arc::new(RealEntropy), net: Arc::new(RealNet) }
    }
}
