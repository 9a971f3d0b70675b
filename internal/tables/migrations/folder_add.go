package migrations

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// downScript is the down migration, which deliberately does nothing. It still needs a statement,
// because some drivers reject an empty query.
const downScript = `-- The tables stay. Without them, old events would count as new, and parked events would be lost.
select 1;
`

// timestampLayout is the usual format of a migration number that's based on the time.
const timestampLayout = "20060102150405"

// addMigrations writes migrations that run after all the existing ones, and returns their paths.
// golang-migrate, goose and bun all accept their names. They only get down migrations if the folder
// has others, because goose would reject a second file with the same number.
func (f folder) addMigrations(scripts ...string) (paths []string, err error) {
	if err := os.MkdirAll(f.dir, 0o755); err != nil { //nolint:gosec // Migrations aren't secret.
		return nil, err
	}

	// If some of the files stayed, the next run might find nothing left to write.
	var created []string
	defer func() {
		if err != nil {
			for _, path := range created {
				err = errors.Join(err, os.Remove(path))
			}
		}
	}()

	for _, script := range scripts {
		number := f.nextNumber(time.Now().UTC())
		f.countNumber(number)

		stem := filepath.Join(f.dir, number+"_idempotency")
		up, down := stem+".up.sql", stem+".down.sql"
		if err := createFile(up, script); err != nil {
			return nil, err
		}
		created = append(created, up)
		paths = append(paths, up)

		if f.hasDownFiles {
			if err := createFile(down, downScript); err != nil {
				return nil, err
			}
			created = append(created, down)
		}
	}
	return paths, nil
}

// nextNumber returns the current time if the folder is empty or its last number is a time.
// Otherwise, it adds one to the last number and keeps the padding.
func (f folder) nextNumber(now time.Time) string {
	timestamp := now.Format(timestampLayout)
	if f.digits == 0 {
		return timestamp
	}

	// Add a second rather than 1, because goose doesn't accept a number ending in 60 as a
	// timestamp.
	if last, err := time.Parse(timestampLayout, fmt.Sprint(f.lastNumber)); err == nil {
		return max(timestamp, last.Add(time.Second).Format(timestampLayout))
	}

	// After a Unix time, the next number would sort before other branches' migrations, and
	// golang-migrate skips a file that's older than the last one it has applied.
	next := fmt.Sprintf("%0*d", f.digits, f.lastNumber+1)
	for _, unix := range []string{fmt.Sprint(now.Unix()), fmt.Sprint(now.UnixNano())} {
		if len(unix) == len(fmt.Sprint(f.lastNumber)) {
			return max(unix, next)
		}
	}
	return next
}

// createFile is like [os.WriteFile], but never overwrites a file or leaves part of one behind.
func createFile(path, content string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644) //nolint:gosec // Migrations aren't secret.
	if err != nil {
		return err
	}

	_, err = file.WriteString(content)
	if err = errors.Join(err, file.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}
