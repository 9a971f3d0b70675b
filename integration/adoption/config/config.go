// Package config holds the settings of the services.
package config

// Config says where a service finds its servers.
type Config struct {
	Database, Broker, Provider string

	// Topic brings the work. The names of the service's other topics begin with it.
	Topic string
}
