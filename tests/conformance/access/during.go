package access

import "net/http"

// During calls run with TLS enabled, and then restores the previous state. Nothing else may connect
// meanwhile. New certificates, if any are needed, are created in directory.
func During(directory string, run func()) error {
	if keys == nil {
		transport := http.DefaultTransport
		defer func() { keys, http.DefaultTransport = nil, transport }()
		if err := Encrypt(directory); err != nil {
			return err
		}
	}
	run()
	return nil
}
