// A service that says whether it is well.
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
)

// Set when it is built.
var name = "nameless"

func health(answer http.ResponseWriter, _ *http.Request) {
	fmt.Fprintln(answer, name, "is well")
}

func main() {
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), http.HandlerFunc(health)))
}
