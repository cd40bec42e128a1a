package holdfast

import (
	"sync"
	"time"
)

// windowSize is the number of results that a range stores for one session.
const windowSize = 1024

// A window numbers the writes of a session. A number is less than windowSize above the watermark,
// which is the lowest number that is still being retried.
type window struct {
	mutex     sync.Mutex
	next      uint64
	watermark uint64
	// finished marks the numbers above the watermark that were answered or abandoned.
	finished [windowSize]bool
	// waiters counts the writes that wait for room. Others queue behind them, so that single writes
	// cannot starve a batch.
	waiters int
	// turn is held by the first waiter, which moved wakes up.
	turn  chan struct{}
	moved chan struct{}
}

func newWindow() *window {
	return &window{next: 1, watermark: 1, turn: make(chan struct{}, 1), moved: make(chan struct{}, 1)}
}

// take returns the first of count consecutive numbers and the watermark, waiting for room.
func (w *window) take(k *call, count int) (first, watermark uint64, _ *Error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.waiters > 0 || !w.hasRoom(count) {
		if e := w.wait(k, count); e != nil {
			return 0, 0, e
		}
	}
	first = w.next
	w.next += uint64(count)
	return first, w.watermark, nil
}

func (w *window) hasRoom(count int) bool { return w.next+uint64(count)-w.watermark <= windowSize }

// wait is called and returns with the mutex held.
func (w *window) wait(k *call, count int) *Error {
	w.waiters++
	defer func() { w.waiters-- }()
	timer := time.NewTimer(time.Until(k.deadline))
	defer timer.Stop()
	turn, moved := w.turn, chan struct{}(nil)
	for turn != nil || !w.hasRoom(count) {
		w.mutex.Unlock()
		select {
		case turn <- struct{}{}:
			defer func() { <-w.turn }()
			turn, moved = nil, w.moved
		case <-moved:
		case <-timer.C:
		case <-k.ctx.Done():
		case <-k.life.Done():
		}
		w.mutex.Lock()
		if e := k.ended(time.Now()); e != nil {
			e.Message = "this client has too many writes in flight"
			return e
		}
	}
	return nil
}

// finish returns numbers that will not be sent again. An abandoned write must not hold the window
// back, and once the watermark has passed it, a range rejects a copy that arrives late.
func (w *window) finish(first uint64, count int) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for i := range uint64(count) {
		w.finished[(first+i)%windowSize] = true
	}
	for w.finished[w.watermark%windowSize] {
		w.finished[w.watermark%windowSize] = false
		w.watermark++
	}
	if w.waiters > 0 {
		select {
		case w.moved <- struct{}{}:
		default:
		}
	}
}
