package migrations

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// downScript is the down migration, which deliberately does nothing. It still needs a statement,
// because some drivers reject an empty query.
const downScript = `-- The tables stay. Without them, old events would count as new, and parked events would be lost.
select 1;
`

const (
	// timestampLayout is the usual format of a migration number that's based on the time.
	timestampLayout = "20060102150405"

	// minTimestampDigits is the length of a date. Any shorter number is a plain counter.
	minTimestampDigits = 8
)

// leadingNumber captures the digits that a file name starts with, skipping the letter that Flyway
// puts before them. It matches every string.
var leadingNumber = regexp.MustCompile(`^[VUB]?(\d*)`)

// addMigration writes a migration that runs after all the existing ones, and returns its file name.
// If the folder pairs its up migrations with down migrations, the new one gets a down migration
// too.
func (f folder) addMigration(script string) (string, error) {
	if err := os.MkdirAll(f.dir, 0o755); err != nil { //nolint:gosec // Migrations aren't secret.
		return "", err
	}

	stem := f.nextNumber(time.Now().UTC()) + "_idempotency"
	extension := f.extension()
	if err := f.writeFile(stem+extension, script); err != nil {
		return "", err
	}

	fileType, isUpFile := strings.CutPrefix(extension, ".up")
	if isUpFile && slices.ContainsFunc(f.files, file.isDown) {
		if err := f.writeFile(stem+".down"+fileType, downScript); err != nil {
			// If the up migration stayed, the next run would find nothing left to write.
			removeErr := os.Remove(filepath.Join(f.dir, stem+extension))
			return "", errors.Join(err, removeErr)
		}
	}
	return stem + extension, nil
}

func (f folder) writeFile(name, content string) error {
	return os.WriteFile(filepath.Join(f.dir, name), []byte(content), 0o644) //nolint:gosec // Migrations aren't secret.
}

// extension returns the suffix for a new migration's file name, such as ".sql" or ".up.sql".
func (f folder) extension() string {
	if f.tool == toolGolangMigrate && len(f.upMigrations) > 0 {
		return ".up" + filepath.Ext(f.upMigrations[0].name)
	}
	if f.tool == toolGoose || slices.ContainsFunc(f.upMigrations, file.isNumberedSQL) {
		return ".sql"
	}

	// There's no example to follow, so use a suffix that golang-migrate, goose and bun all accept.
	return ".up.sql"
}

// nextNumber returns the number for a new migration.
//
// It continues from the highest migration that the tool knows about. Other files only keep their
// own numbers from being reused, since otherwise one stray timestamp would derail a sequence like
// 1, 2, 3.
func (f folder) nextNumber(now time.Time) string {
	var highest string
	for _, name := range f.allNames {
		number := migrationNumber(name)
		if number != "" && numericValue(number) >= numericValue(highest) && f.isInSequence(name) {
			highest = number
		}
	}

	next := numberAfter(highest, now)
	for f.isNumberTaken(next) {
		next = numberAfter(next, now)
	}
	return next
}

// isInSequence reports whether the named file is one of the tool's migrations, in either direction.
func (f folder) isInSequence(name string) bool {
	for _, candidate := range f.files {
		if candidate.name == name {
			return f.tool.recognizes(name) || candidate.isDown() || candidate.isGoMigration()
		}
	}

	// This isn't a top-level migration, and Flyway is the only known tool that reads
	// subdirectories.
	return f.tool == toolOther && flywayName.MatchString(name)
}

func (f folder) isNumberTaken(number string) bool {
	return slices.ContainsFunc(f.allNames, func(name string) bool {
		return numericValue(migrationNumber(name)) == numericValue(number)
	})
}

// numberAfter returns a higher migration number in the same style as last. A counter is
// incremented, and a timestamp advances to now unless it's already later. If last is empty, the
// result is a timestamp.
func numberAfter(last string, now time.Time) string {
	timestamp := now.Format(timestampLayout)
	if last == "" {
		return timestamp
	}

	// Add a second rather than 1, because goose doesn't accept a number ending in 60 as a
	// timestamp.
	if lastTime, err := time.Parse(timestampLayout, last); err == nil {
		return max(timestamp, lastTime.Add(time.Second).Format(timestampLayout))
	}

	incremented := fmt.Sprintf("%0*d", len(last), numericValue(last)+1)
	if len(last) < minTimestampDigits {
		return incremented
	}

	// A long number may be a shortened timestamp, or a Unix time of any precision. The first digit
	// tells them apart.
	unixTime := strconv.FormatInt(now.UnixNano(), 10)
	for _, current := range []string{timestamp, unixTime} {
		if len(last) <= len(current) && last[0] == current[0] {
			return max(incremented, current[:len(last)])
		}
	}
	return incremented
}

// migrationNumber returns the number at the start of a file name, including any leading zeros, or
// "" if there is none.
func migrationNumber(name string) string {
	return leadingNumber.FindStringSubmatch(name)[1]
}

// numericValue parses a migration number. It returns 0 if the number is empty, or too large for the
// migration tools.
func numericValue(number string) uint64 {
	const maxBits = 63 // The number has to fit in an int64.
	value, err := strconv.ParseUint(number, 10, maxBits)
	if err != nil {
		return 0
	}
	return value
}
