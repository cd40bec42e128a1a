package holdfast

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "holdfast.example/holdfast/holdfastpb"
)

// A queueView is the content of a queue at one revision.
type queueView struct {
	revision uint64
	// places are in the order of arrival.
	places []queuePlace
	slots  map[int]Entry
}

type queuePlace struct {
	arrival uint64
	lease   LeaseID
	// slots is the number of slots that the party assumes.
	slots int
}

// A standing is where a party is in its queue.
type standing struct {
	// isGone says that its lease has ended.
	isGone bool
	// slot is the slot that it may take, or -1.
	slot  int
	ahead []queuePlace
}

func (q *queue) placeKey(lease LeaseID) string {
	return fmt.Sprintf("%splaces/%016x", q.base, uint64(lease))
}

func (q *queue) slotKey(slot int) string { return q.base + "slots/" + strconv.Itoa(slot) }

// parseKey returns the number in a key of this queue that has the given kind.
func (q *queue) parseKey(key, kind string, base int) (uint64, bool) {
	digits, hasKind := strings.CutPrefix(key, q.base+kind)
	number, err := strconv.ParseUint(digits, base, 64)
	return number, hasKind && err == nil
}

// look reads the queue. It stops after more keys than a queue of the maximum length has.
func (q *queue) look(ctx context.Context) (queueView, error) {
	view := queueView{slots: map[int]Entry{}}
	s := scanner{client: q.client, request: &pb.ScanRequest{Keyspace: q.client.keyspace, Prefix: []byte(q.base)}}
	defer s.close()
	for count := 0; count <= maxParties+maxSlots; {
		page, e := s.next(ctx)
		if e != nil {
			return queueView{}, e
		}
		view.revision = cmp.Or(view.revision, head(page.Points).GetRevision())
		for _, message := range page.Entries {
			entry := toEntry(message, nil)
			if lease, ok := q.parseKey(entry.Key, "places/", 16); ok {
				slots, _ := strconv.Atoi(string(entry.Value))
				view.places = append(view.places, queuePlace{entry.CreateRevision, LeaseID(lease), slots})
			} else if slot, ok := q.parseKey(entry.Key, "slots/", 10); ok {
				view.slots[int(slot)] = entry
			}
		}
		count += len(page.Entries)
		if s.request.ResumeToken = page.ResumeToken; len(page.ResumeToken) == 0 {
			break
		}
	}
	slices.SortFunc(view.places, func(a, b queuePlace) int { return cmp.Compare(a.arrival, b.arrival) })
	return view, nil
}

// waiting returns how many of the places have no slot.
func (v queueView) waiting(places []queuePlace) (count int) {
	holders := map[LeaseID]bool{}
	for _, entry := range v.slots {
		holders[entry.Lease] = true
	}
	for _, p := range places {
		if !holders[p.lease] {
			count++
		}
	}
	return count
}

// standingOf fails if the party, which assumes this number of slots, cannot stay in the queue.
func (v queueView) standingOf(lease LeaseID, slots int) (standing, error) {
	rank := slices.IndexFunc(v.places, func(p queuePlace) bool { return p.lease == lease })
	if rank < 0 {
		return standing{isGone: true}, nil
	}
	s := standing{slot: -1, ahead: v.places[:rank]}
	if i := slices.IndexFunc(s.ahead, func(p queuePlace) bool { return p.slots != slots }); i >= 0 {
		message := fmt.Sprintf("other clients use %d permits, but %d were requested", s.ahead[i].slots, slots)
		return s, &Error{kind: ErrFailedPrecondition, Message: message}
	}
	if rank >= maxParties {
		return s, &Error{kind: ErrOverloaded, Bound: maxParties, Message: fmt.Sprintf("the queue is limited to %d clients", maxParties)}
	}
	// The parties whose turn it is take the free slots in order, so that they do not collide.
	for slot, skip := 0, v.waiting(s.ahead); rank < slots && slot < slots && s.slot < 0; slot++ {
		if _, isTaken := v.slots[slot]; !isTaken {
			if skip--; skip < 0 {
				s.slot = slot
			}
		}
	}
	return s, nil
}
