package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"time"
)

// These types mirror those of ../../storms/crowds.py, which documents their fields.

type plan struct {
	Servers []string `json:"servers"`
	CAFile  string   `json:"ca_file"`
	Seconds seconds  `json:"seconds"`
	Crowds  []crowd  `json:"crowds"`
}

type crowd struct {
	Name        string   `json:"name"`
	Steps       []step   `json:"steps"`
	Clients     int      `json:"clients"`
	Workers     int      `json:"workers"`
	Tokens      []string `json:"tokens"`
	Certificate string   `json:"certificate"`
	Spread      seconds  `json:"spread"`
	Pause       seconds  `json:"pause"`
	Rounds      int64    `json:"rounds"`
	Timeout     seconds  `json:"timeout"`
	BacksOff    bool     `json:"backs_off"`
	Reconnects  bool     `json:"reconnects"`
	ReadRate    int      `json:"read_rate"`
	IsBatch     bool     `json:"is_batch"`
	Persists    bool     `json:"persists"`
}

type step struct {
	Method  string            `json:"method"`
	Path    string            `json:"path"`
	Body    string            `json:"body"`
	Headers map[string]string `json:"headers"`
	Modulo  int64             `json:"modulo"`
	Until   string            `json:"until"`
	Choices []string          `json:"choices"`
}

type seconds float64

func (s seconds) duration() time.Duration {
	return time.Duration(float64(s) * float64(time.Second))
}

func readPlan(file string) (plan, error) {
	var parsed plan
	content, err := os.ReadFile(file)
	if err != nil {
		return parsed, err
	}
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&parsed); err != nil {
		return parsed, fmt.Errorf("%s: %w", file, err)
	}
	if len(parsed.Servers) == 0 {
		return parsed, fmt.Errorf("%s names no server", file)
	}
	return parsed, nil
}
