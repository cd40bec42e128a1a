//! openraft checks its invariants in this build. Both suites run this, as each has its own profile.

use std::error::Error;

use validit::{Valid, Validate};

struct Invalid(u8);

impl Validate for Invalid {
    fn validate(&self) -> Result<(), Box<dyn Error>> {
        Err("always".into())
    }
}

/// openraft keeps its state in a `Valid`, which checks nothing unless the crate validit itself is
/// compiled with debug assertions.
#[test]
#[should_panic(expected = "invalid state: always")]
fn access_to_an_invalid_state_panics() {
    std::hint::black_box(Valid::new(Invalid(0)).0);
}
