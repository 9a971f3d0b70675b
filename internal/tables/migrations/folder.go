package migrations

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// These patterns match the names of the migrations that a tool applies.
var (
	golangMigrateName = regexp.MustCompile(`^\d+_.*\.up\.`)
	gooseName         = regexp.MustCompile(`^\d+_.*\.(sql|go)$`)
	otherToolName     = regexp.MustCompile(`\.sql$`)
)

var (
	gooseUp   = regexp.MustCompile(`(?i)\+goose\s+up|pressly/goose`)
	gooseDown = regexp.MustCompile(`(?is)\+goose\s+down.*`)
	comment   = regexp.MustCompile(`--.*|(?s:/\*.*?\*/)`)
	word      = regexp.MustCompile(`[\pL\d_]+`)
	number    = regexp.MustCompile(`^\d*`)
)

// downScript has a statement, because some drivers refuse an empty query.
const downScript = `-- The tables stay. Without them, old events would count as new, and parked events would be lost.
select 1;
`

// folder holds the migrations of a service.
type folder struct {
	dir string
	// applied has the files that the folder's tool executes on its way up.
	applied []file
	// extension ends the name of a new file.
	extension    string
	hasDownFiles bool
}

type file struct {
	name, text string
	// words is the SQL on the way up, in the form of [wordsOf].
	words string
}

// readFolder treats a missing folder as an empty one.
func readFolder(dir string) (folder, error) {
	f := folder{dir: dir, extension: ".sql"}
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return f, err
	}
	var all []file
	for _, entry := range entries {
		switch name := entry.Name(); {
		case entry.IsDir(), strings.HasPrefix(name, "."):
		case strings.Contains(name, ".down."):
			f.hasDownFiles = true
		case golangMigrateName.MatchString(name), gooseName.MatchString(name), otherToolName.MatchString(name):
			content, err := os.ReadFile(filepath.Join(dir, name)) //nolint:gosec // The user names the folder.
			if err != nil {
				return f, err
			}
			all = append(all, file{name, string(content), wordsOf(gooseDown.ReplaceAllString(string(content), ""))})
		}
	}
	reads := toolOf(all)
	f.applied = slices.DeleteFunc(all, func(c file) bool { return !reads.MatchString(c.name) })
	if reads == golangMigrateName {
		f.extension = ".up" + filepath.Ext(f.applied[0].name)
	} else if !slices.ContainsFunc(f.applied, file.isNumbered) {
		// The tool is unknown, but both golang-migrate and goose read such a file.
		f.extension = ".up.sql"
	}
	return f, nil
}

// toolOf returns the pattern of the tool that the files are for. The service's own files decide, because earlier releases wrote files
// for goose into any folder.
func toolOf(all []file) *regexp.Regexp {
	own := slices.DeleteFunc(slices.Clone(all), file.isOfLibrary)
	switch {
	// Goose would fail on such a file.
	case slices.ContainsFunc(all, func(c file) bool { return c.isForGolangMigrate() && !gooseUp.MatchString(c.text) }):
		return golangMigrateName
	case slices.ContainsFunc(own, file.isForGoose):
		return gooseName
	case slices.ContainsFunc(own, file.isForGolangMigrate):
		return golangMigrateName
	case slices.ContainsFunc(own, file.isNumbered):
		return otherToolName
	case slices.ContainsFunc(all, file.isForGolangMigrate):
		return golangMigrateName
	case slices.ContainsFunc(all, file.isForGoose):
		return gooseName
	}
	return otherToolName
}

var libraryName = regexp.MustCompile(`_idempotency(_parking)?(_\d+)?\.`)

func (c file) isOfLibrary() bool { return libraryName.MatchString(c.name) }

func (c file) isNumbered() bool { return gooseName.MatchString(c.name) }

func (c file) isForGoose() bool {
	return gooseUp.MatchString(c.text) && c.isNumbered() && !c.isForGolangMigrate()
}

func (c file) isForGolangMigrate() bool { return golangMigrateName.MatchString(c.name) }

// concurrentStep matches step 2 of earlier releases, which cannot run as one query.
var concurrentStep = regexp.MustCompile(`idempotency_claim_age;\s+create index concurrently`)

// failingFile returns the name of a file that a user has renamed for golang-migrate, but that leaves a new database dirty.
func (f folder) failingFile() string {
	for _, c := range f.applied {
		if c.isForGolangMigrate() && concurrentStep.MatchString(c.text) {
			return c.name
		}
	}
	return ""
}

// has reports whether the folder's tool executes a step. It looks for the start of the step's first statement, because users rename,
// merge and format their files.
func (f folder) has(step string) bool {
	step = comment.ReplaceAllString(step, "")
	start := wordsOf(step[:strings.IndexAny(step+";", "(;")])
	return slices.ContainsFunc(f.applied, func(c file) bool { return strings.Contains(c.words, start) })
}

// optionalWords do not change what a statement creates. The last two are default schemas.
var optionalWords = []string{"if", "not", "exists", "concurrently", "public", "main"}

// wordsOf returns the words of SQL in lower case, with a space before and after each.
func wordsOf(text string) string {
	words := word.FindAllString(strings.ToLower(comment.ReplaceAllString(text, " ")), -1)
	words = slices.DeleteFunc(words, func(w string) bool { return slices.Contains(optionalWords, w) })
	return " " + strings.Join(words, " ") + " "
}

// add writes a migration that follows all others.
func (f folder) add(script string) error {
	if err := os.MkdirAll(f.dir, 0o755); err != nil { //nolint:gosec // Others may read it.
		return err
	}
	name := filepath.Join(f.dir, f.nextNumber(time.Now().UTC())+"_idempotency")
	err := os.WriteFile(name+f.extension, []byte(script), 0o644) //nolint:gosec // Others may read it.
	if rest, isUp := strings.CutPrefix(f.extension, ".up"); err == nil && isUp && f.hasDownFiles {
		err = os.WriteFile(name+".down"+rest, []byte(downScript), 0o644) //nolint:gosec // Others may read it.
	}
	return err
}

// nextNumber continues the folder's sequence, or returns the present time in the form of the folder's last number.
func (f folder) nextNumber(now time.Time) string {
	const layout, dateDigits = "20060102150405", 8
	var last string
	var next uint64
	for _, c := range f.applied {
		digits := number.FindString(c.name)
		if n, err := strconv.ParseUint(digits, 10, 64); err == nil && n >= next {
			last, next = digits, n+1
		}
	}
	if last == "" {
		return now.Format(layout)
	}
	// A number that ends with 60 seconds is not a time for goose.
	if at, err := time.Parse(layout, last); err == nil {
		return max(now.Format(layout), at.Add(time.Second).Format(layout))
	}
	following := fmt.Sprintf("%0*d", len(last), next)
	for _, clock := range []string{now.Format(layout), strconv.FormatInt(now.UnixNano(), 10)} {
		if len(last) >= dateDigits && len(last) <= len(clock) && last[0] == clock[0] {
			return max(following, clock[:len(last)])
		}
	}
	return following
}
