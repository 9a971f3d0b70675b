// Package pgserver runs PostgreSQL servers for tests that kill them.
package pgserver

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
)

// Server is a PostgreSQL server of this machine. Everybody in its network may log in.
type Server struct {
	Dir  string
	Host string // an address of this machine
	Port int
}

// New returns a server in a new folder. It does not run yet. Call Init or CopyOf, then Start.
func New(dir, host string) (*Server, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	if id, ok := owner(); ok {
		if err := os.Chown(dir, id, id); err != nil {
			return nil, err
		}
	}
	port, err := FreePort(host)
	return &Server{dir, host, port}, err
}

// FreePort returns a port that no server has. It lies below those of outgoing connections, one of which could take it before the
// server starts.
func FreePort(host string) (port int, err error) {
	for range 100 {
		port = 22_000 + rand.N(10_000)
		var listener net.Listener
		if listener, err = net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(port))); err == nil {
			return port, listener.Close()
		}
	}
	return 0, err
}

// Init makes the files of the server, with more lines for postgresql.conf.
func (s *Server) Init(settings string) error {
	if err := s.Run("initdb", "-U", "postgres", "-A", "trust", "--locale=C.UTF-8", "--no-sync", "--wal-segsize=1"); err != nil {
		return err
	}
	settings = "unix_socket_directories = ''\nmax_wal_size = 32MB\nwal_keep_size = 64MB\n" + settings
	if err := s.append("postgresql.conf", settings); err != nil {
		return err
	}
	return s.append("pg_hba.conf", fmt.Sprintf("host all all %[1]s/24 trust\nhost replication all %[1]s/24 trust\n", s.Host))
}

func (s *Server) append(name, text string) error {
	file, err := os.OpenFile(filepath.Join(s.data(), name), os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()
	_, err = file.WriteString(text)
	return err
}

// CopyOf replaces the server by a standby of another one.
func (s *Server) CopyOf(primary *Server) error {
	if err := os.RemoveAll(s.data()); err != nil {
		return err
	}
	return s.Run("pg_basebackup", "-d", primary.URL(), "-R", "-c", "fast", "--no-sync")
}

// Start returns when the server accepts connections.
func (s *Server) Start() error {
	log := s.Dir + "/log"
	err := s.Run("pg_ctl", "start", "-l", log, "-o", fmt.Sprintf("-h %s -p %d", s.Host, s.Port))
	if err != nil {
		text, _ := os.ReadFile(log)
		return fmt.Errorf("%w\n%s", err, text[max(0, len(text)-2000):])
	}
	return nil
}

// Kill stops the server as a power failure does.
func (s *Server) Kill() error { return s.Run("pg_ctl", "stop", "-m", "immediate") }

// Promote makes a standby the primary.
func (s *Server) Promote() error { return s.Run("pg_ctl", "promote") }

// URL returns the address of the server.
func (s *Server) URL() string {
	return fmt.Sprintf("postgres://postgres@%s:%d/postgres?sslmode=disable", s.Host, s.Port)
}

// PrimaryURL returns the address of whichever server is the primary.
func PrimaryURL(a, b *Server) string {
	return fmt.Sprintf("postgres://postgres@%s:%d,%s:%d/postgres?sslmode=disable&target_session_attrs=primary&connect_timeout=5", a.Host, a.Port, b.Host, b.Port)
}

// Run runs a command of PostgreSQL on the server's files.
func (s *Server) Run(name string, args ...string) error {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin")
	bin := slices.Max(append(installed, "")) // or look in PATH
	cmd := AsOwner(exec.Command(filepath.Join(bin, name), append(args, "-D", s.data())...))
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), "LC_ALL=C.UTF-8")
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", name, err, output)
	}
	return nil
}

func (s *Server) data() string { return s.Dir + "/data" }

// AsOwner lets a command run as the owner of a server.
func AsOwner(cmd *exec.Cmd) *exec.Cmd {
	if id, ok := owner(); ok {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(id), Gid: uint32(id)}}
	}
	return cmd
}

// owner returns another user if this is root, as which servers refuse to run.
func owner() (id int, ok bool) {
	if os.Geteuid() != 0 {
		return 0, false
	}
	nobody, err := user.Lookup("nobody")
	if err != nil {
		return 0, false
	}
	id, err = strconv.Atoi(nobody.Uid)
	return id, err == nil
}
