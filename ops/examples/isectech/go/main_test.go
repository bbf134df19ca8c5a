package main

import (
	"net/http/httptest"
	"testing"
)

func TestItSaysItsName(t *testing.T) {
	answer := httptest.NewRecorder()
	health(answer, nil)
	if said := answer.Body.String(); said != "nameless is well\n" {
		t.Fatal(said)
	}
}
