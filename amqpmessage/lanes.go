package amqpmessage

import "sync"

// lanes runs jobs with different keys at once, and those with the same key in order.
type lanes struct {
	sync.WaitGroup

	mu sync.Mutex
	// last has a channel for each key, which is closed when the key's last job is finished.
	last map[string]chan struct{}
}

func (l *lanes) enqueue(key string, job func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last == nil {
		l.last = map[string]chan struct{}{}
	}
	previous, finished := l.last[key], make(chan struct{})
	l.last[key] = finished
	l.Go(func() {
		if previous != nil {
			<-previous
		}
		job()
		close(finished)
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.last[key] == finished {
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
