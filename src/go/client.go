// Package mainstem is the Go client of Mainstem, a replicated stream store.
//
// A [Client] finds the nodes of its cluster, and retries after a failure without storing a message twice. The package
// mainstem/v1 has the generated messages and stubs.
package mainstem

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"regexp"
	"time"

	"google.golang.org/grpc"
)

// Config has the settings of a [Client]. Only Servers is required.
type Config struct {
	// Servers lists nodes as HOST:PORT. To survive the loss of a region, list nodes of both regions, the local ones first.
	Servers []string
	// Namespace is the namespace of all streams and buckets. Empty means "default".
	Namespace string
	// TLS enables TLS, and can hold a client certificate.
	TLS *tls.Config
	// CAFile enables TLS, and trusts only the certificate authorities in this PEM file.
	CAFile string
	// Key is the API key. Alternatively, KeyFile names a file that contains it. The file is read again every second,
	// and running sessions move to a new key.
	Key, KeyFile string
	// TokenFile is like KeyFile, for a token of a registered issuer, such as a Kubernetes service-account token.
	TokenFile string
	// InsecureKey allows sending the key or token without TLS to addresses other than loopback.
	InsecureKey bool
	// RetryFor limits the retries of a single call. Zero means 30 seconds.
	// Work, Tail and Watch retry without a limit once the client has reached its cluster.
	RetryFor time.Duration
	// Logf receives the failures that the client retries, and those of jobs. Nil means [log.Printf].
	Logf func(format string, args ...any)
	// Tracer observes publishes and jobs. The package mainstem/otelmainstem has one for OpenTelemetry.
	Tracer Tracer
}

// Tracer observes messages. Each method returns a function that receives the result.
type Tracer interface {
	// Send is called once before a message is published, and may add headers to it.
	Send(ctx context.Context, stream string, message *Message) func(error)
	// Process is called before a job's handler, which receives the returned context.
	Process(ctx context.Context, job *Job) (context.Context, func(error))
}

// Client is a connection to a cluster. It is safe for concurrent use.
type Client struct {
	config Config
	nodes  *nodes
}

// NewClient checks the settings, and connects in the background.
func NewClient(config Config) (*Client, error) {
	if err := config.complete(); err != nil {
		return nil, fmt.Errorf("mainstem: %w", err)
	}
	bearer, err := newBearer(config)
	if err != nil {
		return nil, fmt.Errorf("mainstem: %w", err)
	}
	nodes, err := newNodes(config, bearer)
	if err != nil {
		return nil, fmt.Errorf("mainstem: %w", err)
	}
	return &Client{config: config, nodes: nodes}, nil
}

// Close closes all connections. Let Work return first, so that its acks are stored.
func (c *Client) Close() {
	c.nodes.close()
}

// Conn returns a connection to the current node, for the stubs in mainstem/v1. It sends the key, and does not retry.
func (c *Client) Conn() grpc.ClientConnInterface {
	return &target{nodes: c.nodes, node: c.nodes.choose("")}
}

// complete validates the settings, reads the CA file, and fills in the defaults.
func (c *Config) complete() error {
	if c.RetryFor == 0 {
		c.RetryFor = 30 * time.Second
	}
	if c.Logf == nil {
		c.Logf = log.Printf
	}
	if err := c.readAuthorities(); err != nil {
		return err
	}
	if len(c.Servers) == 0 {
		return errors.New("no server address is configured")
	}
	for _, address := range c.Servers {
		if host, port, err := net.SplitHostPort(address); err != nil || host == "" || !portPattern.MatchString(port) {
			return fmt.Errorf("%q is not a server address: use HOST:PORT, such as 127.0.0.1:7411", address)
		}
		if c.exposesKey(address) {
			return fmt.Errorf("the API key would be sent to %s without TLS: set TLS or CAFile, or InsecureKey", address)
		}
	}
	return nil
}

var portPattern = regexp.MustCompile(`^[0-9]{1,5}$`)

func (c *Config) readAuthorities() error {
	if c.CAFile == "" {
		return nil
	}
	content, err := readText(c.CAFile)
	if err != nil {
		return err
	}
	if c.TLS = c.TLS.Clone(); c.TLS == nil {
		c.TLS = &tls.Config{}
	}
	if c.TLS.RootCAs = x509.NewCertPool(); !c.TLS.RootCAs.AppendCertsFromPEM(content) {
		return fmt.Errorf("%s has no certificate in PEM format", c.CAFile)
	}
	return nil
}

// readText reads a UTF-8 file without its byte order mark and surrounding white space.
func readText(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	return bytes.TrimSpace(bytes.TrimPrefix(content, []byte("\uFEFF"))), err
}

// exposesKey reports whether a call to the address would send the key over a network without encryption or permission.
func (c *Config) exposesKey(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	isLoopback := host == "localhost" || net.ParseIP(host).IsLoopback()
	return c.Key+c.KeyFile+c.TokenFile != "" && c.TLS == nil && !c.InsecureKey && !isLoopback
}
