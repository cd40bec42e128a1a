//! Records which tenant owns the data of each etcd keyspace.
//!
//! A *tenant* is a CA whose clients can access only the keyspace of the tenant's name. Names can be
//! reused, so the keyspace also records its *owner*, a string that identifies one tenant
//! (`Tenant::as_owner`). For example, tenant `shop` is deleted, and another customer is added as
//! `shop`. The keyspace `shop` still has the first one as its owner, so the second does not get its
//! data by accident.
//!
//! Version 0.3.0 recorded no owners. For a keyspace without one, the tenant of the same name is the
//! *implied* owner. That link would be lost if the keyspace were renamed or the tenant removed. So
//! the implied owner is recorded before either, and otherwise as soon as the cluster version
//! allows.
//!
//! `Records` is a decoded copy of the cluster's metadata, and `Versioned` is one record with the
//! revision of its last write. A `Transaction` writes a record only if it still has that revision.
//! A *suspended* keyspace rejects all clients.

use holdfast_wire::system::v1::{AuthRecord, KeyspaceRecord};
use holdfast_wire::v1::{Keyspace, KeyspaceKind, Tenant};

use super::layout::{Records, Versioned, keyspace_key};
use super::transaction::Transaction;
use crate::versions::OWNERS;

/// A restore names its temporary copy of a keyspace with this infix after the keyspace's name. The
/// keyspace that it replaces then gets that name.
const RESTORE_INFIX: &str = ".restore-";

impl Records {
    /// Returns the owner of a keyspace; empty if it has none.
    pub(crate) fn owner_of(&self, keyspace: &Keyspace) -> String {
        self.implied_owner(keyspace).map_or_else(|| keyspace.owner.clone(), Tenant::as_owner)
    }

    /// Returns the tenant that owns a keyspace which has recorded none.
    fn implied_owner(&self, keyspace: &Keyspace) -> Option<&Tenant> {
        if !keyspace.owner.is_empty() || keyspace.kind() != KeyspaceKind::Etcd {
            return None;
        }
        // A suspended keyspace may be such a copy, so the name before the infix counts too.
        let earlier = [&keyspace.name, &keyspace.original_name];
        let earlier = earlier.into_iter().filter_map(|name| name.split(RESTORE_INFIX).next());
        let earlier = earlier.filter(|_| keyspace.suspended);
        [&*keyspace.name].into_iter().chain(earlier).find_map(|name| self.tenant(name))
    }

    /// Returns `record` with the owner that it will have once it is renamed to `name`. An etcd
    /// keyspace passes to the tenant called `name`, if there is one. With `keeps`, it does so only
    /// if it has no owner yet.
    pub(crate) fn with_owner(
        &self,
        record: &KeyspaceRecord,
        name: &str,
        keeps: bool,
    ) -> KeyspaceRecord {
        let mut next = record.clone();
        if let Some(keyspace) = next.keyspace.as_mut().filter(|_| self.has_owners()) {
            let own = self.owner_of(keyspace);
            let receiver = self.tenant(name).filter(|_| keyspace.kind() == KeyspaceKind::Etcd);
            let receiver = receiver.filter(|_| !keeps || own.is_empty());
            keyspace.owner = receiver.map_or(own, Tenant::as_owner);
        }
        next
    }

    /// Returns the writes that record the implied owners, as far as they fit one transaction.
    pub(crate) fn writes_of_implied_owners(&self) -> Transaction {
        let mut all = Transaction::new(self);
        for (known, keyspace) in self.ownable() {
            let mut one = Transaction::new(self);
            if let Some(tenant) = self.implied_owner(keyspace) {
                put_owner(&mut one, known, tenant);
            }
            if !all.append(one) {
                break;
            }
        }
        all
    }

    /// Returns the writes that go with a change of the users to `next`. If it `gives_data`, a new
    /// tenant becomes the owner of the keyspace of its name, regardless of the previous owner.
    pub(crate) fn writes_of_owners(&self, next: &AuthRecord, gives_data: bool) -> Transaction {
        let find = |name: &str| {
            next.tenants.get(next.tenants.binary_search_by(|one| one.name.as_str().cmp(name)).ok()?)
        };
        let mut transaction = Transaction::new(self);
        for (known, keyspace) in self.ownable() {
            let new = find(&keyspace.name).filter(|one| gives_data && !self.has_tenant(&one.name));
            let leaves = |old: &&Tenant| find(&old.name).is_none_or(|it| it.id != old.id);
            if let Some(tenant) = new.or_else(|| self.implied_owner(keyspace).filter(leaves)) {
                put_owner(&mut transaction, known, tenant);
            }
        }
        transaction
    }

    /// Whether the cluster version records owners.
    pub(crate) fn has_owners(&self) -> bool {
        self.cluster_version() >= OWNERS
    }

    /// Returns the keyspaces whose owners can be recorded.
    fn ownable(&self) -> impl Iterator<Item = (&Versioned<KeyspaceRecord>, &Keyspace)> {
        let all =
            self.keyspaces.values().filter(|known| self.has_owners() && !known.value.dropping);
        let all = all.filter_map(|known| Some((known, known.value.keyspace.as_ref()?)));
        all.filter(|(_, keyspace)| keyspace.kind() == KeyspaceKind::Etcd)
    }
}

fn put_owner(transaction: &mut Transaction, known: &Versioned<KeyspaceRecord>, tenant: &Tenant) {
    let mut next = known.value.clone();
    let keyspace = next.keyspace.get_or_insert_default();
    keyspace.owner = tenant.as_owner();
    transaction.put(keyspace_key(&keyspace.name), known.revision, &next);
}
