// Checks a history of `hayloft-loadtest chaos --history FILE` with Porcupine, which shares no code with Hayloft's own checker.
//
// It passes only if the cluster served requests in every round, the history is linearizable, and a control is not: the same history
// with one read changed to return the value of a refused write.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// A record is one line of the history. The value 0 stands for an absent object.
type record struct {
	Round                  int
	Key, Op, Outcome       string
	Value, Expected, Found uint64
	Start                  int64 `json:"start_ns"`
	End                    int64 `json:"end_ns"`
}

func (r record) isAnswered() bool { return r.Outcome != "unknown" && r.Outcome != "no_effect" }

// step applies a request to the object's value, and says whether S3 could have given its response.
func step(state, input, _ any) (bool, any) {
	value, r := state.(uint64), input.(record)
	writes := r.Op == "put" || r.Op == "delete" || r.Op == "create" && value == 0 || r.Op == "swap" && value == r.Expected
	switch {
	case writes:
		return r.Outcome == "written" || r.Outcome == "unknown", r.Value
	case r.Outcome == "unknown":
		return true, value
	case value == 0:
		return r.Outcome == "not_found", value
	case r.Op == "get":
		return r.Outcome == "found" && r.Found == value, value
	default:
		return r.Outcome == "precondition_failed", value
	}
}

// check returns the verdict and name of the first key that is not shown to be linearizable.
func check(history []record) (porcupine.CheckResult, string) {
	keys := map[string][]porcupine.Operation{}
	for _, r := range history {
		operation := porcupine.Operation{Input: r, Call: r.Start, Return: r.End}
		if r.Outcome == "unknown" && r.Op != "get" {
			// It may take effect at any later time. Ordering it last is the same as never.
			operation.Return = math.MaxInt64
		} else if !r.isAnswered() {
			continue
		}
		keys[r.Key] = append(keys[r.Key], operation)
	}
	model := porcupine.Model{Init: func() any { return uint64(0) }, Step: step}
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		if result := porcupine.CheckOperationsTimeout(model, keys[key], time.Minute); result != porcupine.Ok {
			return result, key
		}
	}
	return porcupine.Ok, ""
}

// checkService fails if the history says little, as that of a cluster that refuses everything would.
func checkService(history []record) error {
	rounds, answered := map[int]map[string]int{}, 0
	for _, r := range history {
		if rounds[r.Round] == nil {
			rounds[r.Round] = map[string]int{}
		}
		rounds[r.Round][r.Outcome]++
		if r.isAnswered() {
			answered++
		}
	}
	for _, round := range slices.Sorted(maps.Keys(rounds)) {
		counts := rounds[round]
		fmt.Println("round", round, counts)
		if min(counts["written"], counts["found"], counts["precondition_failed"]) < 10 {
			return fmt.Errorf("round %d has fewer than 10 writes, reads or refusals", round)
		}
	}
	if 4*answered <= 3*len(history) {
		return fmt.Errorf("only %d of %d requests were answered", answered, len(history))
	}
	return nil
}

// withRefusedRead copies the history, and makes one read return the value of a concurrent write that was refused.
func withRefusedRead(history []record) ([]record, error) {
	for _, write := range history {
		if write.Outcome != "precondition_failed" {
			continue
		}
		isConcurrentRead := func(r record) bool {
			return r.Key == write.Key && r.Outcome == "found" && r.Start < write.End && write.Start < r.End
		}
		if read := slices.IndexFunc(history, isConcurrentRead); read >= 0 {
			control := slices.Clone(history)
			control[read].Found = write.Value
			return control, nil
		}
	}
	return nil, errors.New("no read overlaps a refused write, so the history tests nothing")
}

func run() error {
	var history []record
	for lines := json.NewDecoder(os.Stdin); lines.More(); {
		var r record
		if err := lines.Decode(&r); err != nil {
			return fmt.Errorf("cannot read line %d of the history: %w", len(history)+1, err)
		}
		history = append(history, r)
	}
	if result, key := check(history); result != porcupine.Ok {
		return fmt.Errorf("the history of %q is not shown to be linearizable: %s", key, result)
	}
	if err := checkService(history); err != nil {
		return fmt.Errorf("the cluster did not stay in service: %w", err)
	}
	control, err := withRefusedRead(history)
	if err != nil {
		return err
	}
	if result, _ := check(control); result != porcupine.Illegal {
		return fmt.Errorf("the control, with a read of a refused write, was not rejected: %s", result)
	}
	fmt.Println(len(history), "requests are linearizable, and the control is not")
	return nil
}

func main() {
	log.SetFlags(0)
	if len(os.Args) > 1 {
		log.Fatal("usage: go -C loadtest/porcupine run . < HISTORY")
	}
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
