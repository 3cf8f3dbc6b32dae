// Goroutines that compute, wait for each other and read clocks, with one output line per number. `routines LINES FILE` stops
// after LINES lines, or when FILE exists.
package main

import (
	"fmt"
	"os"
	"strconv"
	"time"
)

const workers = 4

func work(orders <-chan uint64, answers chan<- uint64) {
	for number := range orders {
		last := time.Now()
		for step := uint64(0); step < 5000; step++ {
			number = number*6364136223846793005 + step
			now := time.Now()
			if now.Sub(last) < 0 {
				fmt.Printf("wrong: the clock went from %v to %v\n", last, now)
				os.Exit(1)
			}
			last = now
		}
		answers <- number
	}
}

func main() {
	lines, err := strconv.Atoi(os.Args[1])
	if err != nil {
		panic(err)
	}
	orders, answers := make(chan uint64), make(chan uint64, workers)
	for worker := 0; worker < workers; worker++ {
		go work(orders, answers)
	}
	for line := 1; line <= lines; line++ {
		for worker := 0; worker < workers; worker++ {
			orders <- uint64(line*workers + worker)
		}
		sum := uint64(0)
		for worker := 0; worker < workers; worker++ {
			select {
			case answer := <-answers:
				sum += answer
			case <-time.After(10 * time.Minute):
				panic("no answer")
			}
		}
		fmt.Println(line, sum)
		time.Sleep(2 * time.Millisecond)
		if _, err := os.Stat(os.Args[2]); err == nil {
			break
		}
	}
	fmt.Println("end")
}
