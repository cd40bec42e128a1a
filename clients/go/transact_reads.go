package holdfast

import (
	"errors"
	"slices"
	"strings"
)

// A readSet has what one run of a transaction has read from the cluster, without its own writes.
type readSet struct {
	// entries has the keys that exist. No value is nil.
	entries map[string]Entry
	// keys were read one by one, and may not exist. None starts with a scanned prefix.
	keys []string
	// prefixes were scanned. None starts with another.
	prefixes []scannedPrefix
}

type scannedPrefix struct {
	prefix string
	digest keysDigest
}

// load adds keys to the read set, with at most one request.
func (tx *Transaction) load(keys ...string) error {
	keys = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(keys))), tx.reads.has)
	if tx.err != nil || len(keys) == 0 {
		return tx.err
	}
	if tx.err = tx.retrier.beforeRead(keys...); tx.err != nil {
		return tx.err
	}
	gets := make([]Op, len(keys))
	for i, key := range keys {
		gets[i] = OpGet(key)
	}
	results, err := tx.send(gets)
	if err != nil {
		return err
	}
	tx.reads.keys = append(tx.reads.keys, keys...)
	for _, result := range results {
		tx.reads.store(result.Entries)
	}
	return nil
}

// loadPrefix adds a prefix to the read set.
func (tx *Transaction) loadPrefix(prefix string) error {
	if tx.err = tx.retrier.beforeRead(prefix); tx.err != nil {
		return tx.err
	}
	results, err := tx.send([]Op{OpGetPrefix(prefix, 0)})
	page := head(results)
	// Large values can exceed the limit of a transaction's results, which a scan does not have.
	var e *Error
	if errors.As(err, &e) && (e.kind == ErrTooLarge || e.reason == "RESULT_TOO_LARGE") {
		page.More = true
	} else if err != nil {
		return err
	}
	entries := page.Entries
	if page.More {
		if entries, err = tx.scanRest(prefix, entries); err != nil {
			return err
		}
	}
	extended, isConsistent := tx.reads.withPrefix(prefix, entries)
	compares := extended.compares()
	if err := checkComparedKeys(compares); err != nil {
		return err
	}
	if !isConsistent {
		tx.err = errConflict
		return tx.err
	}
	// The pages are from different moments, so the function must not see them unconfirmed.
	if page.More {
		if _, err := tx.run(Txn{If: compares}); err != nil {
			return err
		}
	}
	tx.reads = extended
	tx.reads.store(entries)
	return nil
}

// scanRest appends the keys after the first page. It stops once they exceed maxComparedKeys.
func (tx *Transaction) scanRest(prefix string, entries []Entry) ([]Entry, error) {
	scan := Scan{Start: prefix, End: prefixEnd(prefix), Limit: maxComparedKeys + 1 - len(entries)}
	// The scan repeats the last key, because a start just after it could exceed the size of a key.
	repeated := ""
	if len(entries) > 0 {
		repeated = entries[len(entries)-1].Key
		scan.Start, scan.Limit = repeated, scan.Limit+1
	}
	r := tx.retrier
	for entry, err := range r.client.Scan(r.ctx, scan) {
		// The revision of the earlier pages is gone, and the next run starts at a newer one.
		if errors.Is(err, ErrCompacted) {
			tx.err = errConflict
			return nil, tx.err
		} else if err != nil {
			return nil, r.classify(err)
		}
		if entry.Key != repeated {
			entries = append(entries, entry)
		}
	}
	return entries, nil
}

func (s *readSet) has(key string) bool { return slices.Contains(s.keys, key) || s.hasScanned(key) }

// hasScanned reports whether a key, or a whole prefix, lies in a scanned prefix.
func (s *readSet) hasScanned(key string) bool {
	return slices.ContainsFunc(s.prefixes, func(p scannedPrefix) bool { return strings.HasPrefix(key, p.prefix) })
}

func (s *readSet) count() int { return len(s.keys) + len(s.prefixes) }

// writtenBy returns the keys and prefixes that writes change.
func (s *readSet) writtenBy(writes *writeSet) (written []string) {
	for _, key := range s.keys {
		if _, isWritten := writes.lookup(key); isWritten {
			written = append(written, key)
		}
	}
	for _, p := range s.prefixes {
		if writes.touches(p.prefix) {
			written = append(written, p.prefix)
		}
	}
	return written
}

// compares returns the conditions that nothing has changed since it was read.
func (s *readSet) compares() (compares []Compare) {
	for _, key := range s.keys {
		compares = append(compares, CompareRevision(key, Equal, s.entries[key].Revision))
	}
	for _, p := range s.prefixes {
		compares = append(compares, p.digest.compare(p.prefix, prefixEnd(p.prefix)))
	}
	return compares
}

func (s *readSet) store(entries []Entry) {
	if s.entries == nil {
		s.entries = map[string]Entry{}
	}
	for _, entry := range entries {
		if entry.Value == nil {
			entry.Value = []byte{}
		}
		s.entries[entry.Key] = entry
	}
}

// withPrefix returns a set in which a scanned prefix replaces the reads that it covers. The server will no
// longer check those, so it also reports whether they agree with the sorted entries of the prefix.
func (s *readSet) withPrefix(prefix string, entries []Entry) (_ readSet, isConsistent bool) {
	extended, isConsistent := readSet{entries: s.entries}, true
	for _, key := range s.keys {
		if !strings.HasPrefix(key, prefix) {
			extended.keys = append(extended.keys, key)
		} else if head(entriesBetween(entries, key, key+lowestKey)).Revision != s.entries[key].Revision {
			isConsistent = false
		}
	}
	for _, p := range s.prefixes {
		if !strings.HasPrefix(p.prefix, prefix) {
			extended.prefixes = append(extended.prefixes, p)
		} else if digestOf(entriesBetween(entries, p.prefix, prefixEnd(p.prefix))) != p.digest {
			isConsistent = false
		}
	}
	extended.prefixes = append(extended.prefixes, scannedPrefix{prefix, digestOf(entries)})
	return extended, isConsistent
}

// entriesBetween returns the part of sorted entries from start up to but excluding end, or to the last
// entry if end is empty.
func entriesBetween(entries []Entry, start, end string) []Entry {
	search := func(key string) int {
		i, _ := slices.BinarySearchFunc(entries, key, func(e Entry, key string) int { return strings.Compare(e.Key, key) })
		return i
	}
	if end == "" {
		return entries[search(start):]
	}
	return entries[search(start):search(end)]
}
