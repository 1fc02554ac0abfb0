// upper IN OUT: copies a file in upper case.
package main

import (
	"bytes"
	"log"
	"os"
)

func main() {
	log.SetFlags(0)
	text, err := os.ReadFile(os.Args[1])
	if err == nil {
		err = os.WriteFile(os.Args[2], bytes.ToUpper(text), 0o644)
	}
	if err != nil {
		log.Fatal(err)
	}
}
