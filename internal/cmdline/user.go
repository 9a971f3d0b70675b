package cmdline

import (
	"os"
	"os/user"
	"strconv"
)

// UserName returns the name of the user who is running a command. In a container, the user may have
// only a numeric ID.
func UserName() string {
	current, err := user.Current()
	if err != nil {
		return strconv.Itoa(os.Getuid())
	}
	return current.Username
}
