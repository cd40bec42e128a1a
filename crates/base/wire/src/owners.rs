//! The identity of a tenant as the owner of keyspaces, and the keyspaces that a permission covers.
//!
//! A tenant is a hosted etcd cluster with its own CA. Tenant names can be reused, and IDs do not
//! survive an import. So an owner is identified by the name together with a hash of the tenant's
//! first CA, as `NAME:HASH`. Version 0.3.0 stored no owners, but they can be derived from its
//! records.

use sha2::{Digest, Sha256};

use crate::v1::{Keyspace, Permission, Tenant};

/// Number of bytes of the CA's hash in an owner.
const HASH_BYTES: usize = 16;

impl Tenant {
    /// Returns the value that [`Keyspace::owner`] has for the data of this tenant.
    pub fn as_owner(&self) -> String {
        if self.owner.is_empty() { self.owner_by_ca() } else { self.owner.clone() }
    }

    /// Returns the owner that a new tenant with this name and CA would get.
    pub fn owner_by_ca(&self) -> String {
        let hash = Sha256::digest(self.cas().first().map_or("", String::as_str));
        let digits = hash.iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}"));
        [self.name.clone(), ":".into()].into_iter().chain(digits).collect()
    }

    /// Whether both records describe the same tenant. That includes a tenant that was added to
    /// another cluster after its first CA was rotated, and so has a different owner there.
    pub fn is_same(&self, other: &Self) -> bool {
        let cas = other.cas();
        self.as_owner() == other.as_owner()
            || self.name == other.name && self.cas().iter().any(|ca| cas.contains(ca))
    }

    /// Returns its CAs in Base64.
    fn cas(&self) -> Vec<String> {
        let text = String::from_utf8_lossy(&self.client_ca);
        let blocks = text.split("-----BEGIN CERTIFICATE-----").skip(1);
        blocks.map(|it| it.split('-').take(1).flat_map(str::split_whitespace).collect()).collect()
    }
}

impl Permission {
    /// Whether it applies to the keyspace `name`, by that name or by a pattern.
    pub fn covers_keyspace(&self, name: &str) -> bool {
        match self.keyspace.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == self.keyspace,
        }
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
