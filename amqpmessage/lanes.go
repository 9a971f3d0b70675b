package amqpmessage

import "sync"

// lanes runs jobs with different keys at once, and those with the same key in order.
type lanes struct {
	sync.WaitGroup

	mu sync.Mutex
	// last has the last job of each key.
	last map[string]*place
}

// enqueue starts the job at once. It must wait for its turn itself.
func (l *lanes) enqueue(key string, job func(p *place)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last == nil {
		l.last = map[string]*place{}
	}
	p := newPlace(l.last[key])
	l.last[key] = p
	l.Go(func() {
		job(p)
		p.finish()
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.last[key] == p {
			delete(l.last, key)
		}
	})
}

// keys returns how many keys have a job.
func (l *lanes) keys() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.last)
}
