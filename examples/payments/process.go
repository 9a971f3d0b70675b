package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
)

// providerStarter starts a provider. The example uses [startProvider], and its test substitutes one
// that runs in memory.
type providerStarter func(ctx context.Context) (url string, stop func() error, err error)

// startProvider runs this program again as a child process, which calls [serveProvider].
func startProvider(ctx context.Context) (url string, stop func() error, err error) {
	cmd := exec.CommandContext(ctx, os.Args[0], "provider") //nolint:gosec // It runs this same program.
	cmd.Stderr = io.Discard
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return "", nil, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return "", nil, err
	}

	if err := cmd.Start(); err != nil {
		return "", nil, err
	}
	stop = func() error {
		_ = stdin.Close()
		return cmd.Wait()
	}

	address, err := bufio.NewReader(stdout).ReadString('\n')
	if err != nil {
		_ = stop() // The failed read is the error to report.
		return "", nil, err
	}
	return "http://" + strings.TrimSpace(address), stop, nil
}

// serveProvider runs in the child process. It prints the provider's address for the parent to read,
// and exits when the parent closes its stdin.
func serveProvider() error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println(listener.Addr())

	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()

	return http.Serve(listener, newProvider()) //nolint:gosec // Only this example connects to it.
}
