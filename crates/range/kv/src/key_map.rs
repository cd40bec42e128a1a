//! A hash map by key for the apply path. It is used for lookups, and no result may depend on its
//! iteration order.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A map that allocates and hashes only from its second key on. With many ranges, most entries
/// concern a single key.
pub(crate) struct KeyMap<V> {
    /// The only key. While there is one, `many` is empty.
    only: Option<(Bytes, V)>,
    many: HashMap<Bytes, V, BuildHasherDefault<KeyHasher>>,
}

impl<V> KeyMap<V> {
    /// Reserves capacity for `keys` more keys.
    pub fn reserve(&mut self, keys: usize) {
        if keys > 1 {
            self.many.reserve(keys);
        }
    }

    pub fn len(&self) -> usize {
        usize::from(self.only.is_some()) + self.many.len()
    }

    pub fn get(&self, key: &Bytes) -> Option<&V> {
        match &self.only {
            Some((only, value)) => (only == key).then_some(value),
            None => self.many.get(key),
        }
    }

    pub fn contains_key(&self, key: &Bytes) -> bool {
        self.get(key).is_some()
    }

    /// Sets the value of `key`, and returns the previous one.
    pub fn insert(&mut self, key: Bytes, value: V) -> Option<V> {
        match &mut self.only {
            Some((only, old)) if *only == key => return Some(std::mem::replace(old, value)),
            Some(_) => self.many.extend(self.only.take()),
            None if self.many.capacity() == 0 => {
                self.only = Some((key, value));
                return None;
            }
            None => {}
        }
        self.many.insert(key, value)
    }

    /// Removes `key`; returns its value.
    pub fn remove(&mut self, key: &Bytes) -> Option<V> {
        let only = self.only.take_if(|(only, _)| only == key);
        only.map(|(_, value)| value).or_else(|| self.many.remove(key))
    }

    /// Returns all values, in an order on which nothing may depend.
    pub fn values_unordered(&self) -> impl Iterator<Item = &V> {
        self.only.iter().map(|(_, value)| value).chain(self.many.values())
    }

    /// Returns all keys with their values, in an order on which nothing may depend.
    pub fn into_unordered(self) -> impl Iterator<Item = (Bytes, V)> {
        self.only.into_iter().chain(self.many)
    }
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self { only: None, many: HashMap::default() }
    }
}

impl<V> From<Vec<(Bytes, V)>> for KeyMap<V> {
    fn from(pairs: Vec<(Bytes, V)>) -> Self {
        Self { only: None, many: pairs.into_iter().collect() }
    }
}

/// Hashes keys without a random seed.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn write_usize(&mut self, length: usize) {
        self.0 ^= length as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_answers_like_an_ordered_map(
            steps in prop::collection::vec((0..5_u8, 0..4_u8), 0..24),
        ) {
            let (mut map, mut model) = (KeyMap::default(), BTreeMap::new());
            let key_of = |number: u8| Bytes::from(vec![7; number.into()]);
            for (value, (step, number)) in steps.into_iter().enumerate() {
                let key = key_of(number);
                match step {
                    0 => map.reserve(number.into()),
                    1 | 2 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    _ => prop_assert_eq!(map.insert(key.clone(), value), model.insert(key, value)),
                }
                prop_assert_eq!(map.len(), model.len());
                for key in (0..4).map(key_of) {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                }
            }
            prop_assert_eq!(map.into_unordered().collect::<BTreeMap<_, _>>(), model);
        }
    }
}
