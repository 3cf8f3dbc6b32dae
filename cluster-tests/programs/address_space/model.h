/* The model: the expected contents of a thread's address arena and files. */
#pragma once

#include "program.h"

/* A guest fetches file pages in aligned groups of 16: the arena and the files span several. */
enum { PAGE = 4096, PAGES = 48, FILE_PAGES = 32, FILE_BYTES = FILE_PAGES * PAGE };

/* Two regular files, a memfd, and the objects behind shared anonymous mappings. */
enum { REGULAR_FILES = 2, MEMFD_FILE = 2, FIRST_SHARED_MEMORY = 3, FILES = 6 };

struct file {
    char name[32];
    int reader, writer; /* descriptors, or -1 */
    size_t size;
    unsigned char bytes[FILE_BYTES]; /* zeros beyond the size */
};

enum kind { HOLE, ANONYMOUS, PRIVATE, SHARED };

struct attributes {
    enum kind kind;
    int protection;
    /* Neighbours with the same number are certain to be in one kernel mapping. Whether others are merged is unspecified. */
    unsigned mapping;
    struct file *file;
    size_t offset;
    bool by_writer; /* mapped through a descriptor that is open for writing */
    bool is_copied; /* a private page that no longer follows its file */
    bool is_guard, dont_fork, wipe_on_fork;
};

struct page {
    struct attributes is;
    unsigned char bytes[PAGE]; /* unused for shared pages, whose contents are in their file */
    bool unspecified[PAGE];
};

struct model {
    unsigned char *arena;
    struct page pages[PAGES];
    struct file files[FILES];
    unsigned mappings;
    int scratch; /* a file that is never mapped */
};

extern __thread struct model *model;

struct range {
    size_t first, count;
};

/* model.c */
struct range any_range(void);
static inline unsigned char *address(size_t page) { return model->arena + page * PAGE; }
void set_pages(struct range range, struct attributes first);
void discard(struct page *page);
void split_mappings(struct range range);
bool is_readable(const struct page *page);
bool is_writable(const struct page *page);
bool is_beyond_file(const struct page *page);
bool may_store(const struct page *page);
void stored(size_t at, const unsigned char *bytes, size_t length);
void file_changed(struct file *file, size_t from, size_t to, bool is_resized);
bool is_mapped(const struct file *file);
bool is_tied_to_home(void);

/* access.c */
void catch_faults(void);
void compare(size_t at, const unsigned char *seen, size_t length, const char *source);
void check_page(size_t index);
void check_memory(void);

/* files.c */
void create_files(unsigned thread);
void check_files(void);
void remove_files(void);
int writer(struct file *file);
void write_from(struct file *file, size_t start);
