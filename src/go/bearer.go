package mainstem

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "mainstem/v1"
)

const (
	reloadInterval = time.Second
	renewTimeout   = 5 * time.Second
	// A file's name can have the form of a token, but not its length.
	tokenLengthMin = 100
)

// secretKind describes the contents of a credential file.
type secretKind struct {
	pattern *regexp.Regexp
	name    string
}

var (
	apiKey   = secretKind{regexp.MustCompile(`^mst_[!-~]+$`), "API key, which starts with mst_"}
	webToken = secretKind{regexp.MustCompile(`^e[\w-]+\.[\w-]+\.[\w-]+$`), "JSON Web Token"}
)

func (k secretKind) check(secret, source string) error {
	if !k.pattern.MatchString(secret) {
		return fmt.Errorf("%s does not contain exactly one %s", source, k.name)
	}
	return nil
}

func (k secretKind) read(path string) (string, error) {
	content, err := readText(path)
	if err != nil {
		return "", err
	}
	return string(content), k.check(string(content), path)
}

// bearer is the API key or token of a client. It is empty if the client has neither.
type bearer struct {
	kind secretKind
	// path is empty for a fixed key, and for a pipe, which can be read only once.
	path  string
	logf  func(format string, args ...any)
	mutex sync.Mutex
	// The remaining fields are guarded by mutex.
	secret     string
	readAt     time.Time
	isUnusable bool
}

func newBearer(config Config) (*bearer, error) {
	b, path := &bearer{kind: apiKey, logf: config.Logf, secret: config.Key, readAt: time.Now()}, config.KeyFile
	switch {
	case config.Key != "" && config.KeyFile != "":
		return nil, errors.New("set either Key or KeyFile")
	case config.TokenFile != "" && config.Key+config.KeyFile != "":
		return nil, errors.New("set either TokenFile or a key")
	case config.Key != "":
		return b, apiKey.check(config.Key, "Key")
	case len(config.TokenFile) > tokenLengthMin && webToken.pattern.MatchString(config.TokenFile):
		return nil, errors.New("TokenFile must be a path, but contains a token")
	case config.TokenFile != "":
		b.kind, path = webToken, config.TokenFile
	case config.KeyFile == "":
		return b, nil
	}
	var err error
	if b.secret, err = b.kind.read(path); err != nil {
		return nil, err
	}
	if info, statErr := os.Stat(path); statErr == nil && info.Mode().IsRegular() {
		// The program may change its working directory.
		b.path, err = filepath.Abs(path)
	}
	return b, err
}

// current returns the secret. It first reads the file again if the last read is at least maxAge ago.
func (b *bearer) current(maxAge time.Duration) string {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.path == "" || time.Since(b.readAt) < maxAge {
		return b.secret
	}
	secret, err := b.kind.read(b.path)
	if err == nil {
		b.secret = secret
	} else if !b.isUnusable {
		b.logf("keeping the previous credential: %v", err)
	}
	b.readAt, b.isUnusable = time.Now(), err != nil
	return b.secret
}

// renew moves a session to each new key or token until its context ends, so that rotation does not interrupt it.
func (t *target) renew(session context.Context, id, renewed string) {
	// The node itself has the session, even if it forwards the session to a linked cluster.
	access := pb.NewAccessServiceClient(&target{nodes: t.nodes, node: t.node})
	for sleep(session, reloadInterval) == nil {
		secret := t.nodes.bearer.current(reloadInterval)
		if secret == renewed {
			continue
		}
		// The session's context has the previous secret in its metadata.
		ctx, cancel := context.WithTimeout(context.Background(), renewTimeout)
		_, err := access.RenewSessions(ctx, &pb.RenewSessionsRequest{RenewalId: id})
		cancel()
		// After any other error, try again, because the new key may not be registered yet.
		if err == nil {
			renewed = secret
		} else if status.Code(err) == codes.Unimplemented {
			return
		}
	}
}
