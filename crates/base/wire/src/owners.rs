//! The identity of a tenant as the owner of keyspaces.
//!
//! Names are reused, and IDs do not survive an import. So an owner is a name together with a hash
//! of the tenant's first CA. Version 0.3.0 stored no owners, but they follow from its records too.

use sha2::{Digest, Sha256};

use crate::v1::{Keyspace, Tenant};

/// The number of bytes of the hash that an owner has.
const HASH_BYTES: usize = 16;

impl Tenant {
    /// Returns the value that [`Keyspace::owner`] has for the data of this tenant.
    pub fn as_owner(&self) -> String {
        if self.owner.is_empty() { self.owner_by_ca() } else { self.owner.clone() }
    }

    /// Returns the owner that a new tenant with this name and CA is.
    pub fn owner_by_ca(&self) -> String {
        let text = String::from_utf8_lossy(&self.client_ca);
        let first = text.split("-----BEGIN CERTIFICATE-----").nth(1).unwrap_or_default();
        let base64: String = first.split('-').take(1).flat_map(str::split_whitespace).collect();
        let hash = Sha256::digest(base64);
        let digits = hash.iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}"));
        [self.name.clone(), ":".into()].into_iter().chain(digits).collect()
    }
}

impl Keyspace {
    /// Returns the name of the tenant that owns the keyspace, or did so until it was removed.
    pub fn owner_name(&self) -> Option<&str> {
        self.owner.split_once(':').map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(name: &str, client_ca: &str) -> String {
        Tenant { name: name.into(), client_ca: client_ca.to_owned().into(), ..<_>::default() }
            .as_owner()
    }

    #[test]
    fn owner_depends_on_the_name_and_the_first_ca_but_not_on_its_layout() {
        let pem = |body| format!("-----BEGIN CERTIFICATE-----{body}-----END CERTIFICATE-----\n");
        let blue = owner("blue", &pem("\nabc\n"));
        assert_eq!(blue, "blue:ba7816bf8f01cfea414140de5dae2223");
        assert_eq!(blue, owner("blue", &format!("# CA\n{}{}", pem("\r\na\r\nbc"), pem("x"))));
        assert_ne!(blue, owner("blue", &pem("abd")));
        assert_ne!(blue, owner("green", &pem("abc")));
        assert_eq!(Keyspace { owner: blue, ..<_>::default() }.owner_name(), Some("blue"));
    }
}
