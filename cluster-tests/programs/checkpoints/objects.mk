# Generates sources and compiles them, with make's job server and gcc's temporary files.
OBJECTS := $(patsubst %,objects/%.o,$(shell seq 10))

all: $(OBJECTS)
	cat $^ | cksum

objects/%.o:
	mkdir -p objects
	for n in $$(seq 40); do echo "int f$$n(int x) { while (x % $* + $$n > 3) x /= $$n + 1; return x; }"; done >objects/$*.c
	cc -O2 -c objects/$*.c -o $@
