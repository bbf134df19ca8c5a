/* A growable string buffer. */
#ifndef TEXT_H
#define TEXT_H

#include <stddef.h>
#include <stdio.h>

struct text {
    char *bytes; /* NUL-terminated after the first append */
    size_t length;
    size_t room;
};

/* Append to the buffer. These functions exit the program if memory runs out. */
void text_add(struct text *text, const char *bytes, size_t length);
void text_add_string(struct text *text, const char *string);
void text_free(struct text *text);

/* Reads the whole stream. Returns 0 on success, or -1 on a read error. */
int text_read(struct text *text, FILE *stream);

/* Returns a copy without leading and trailing whitespace. The caller frees it. */
char *text_trimmed(const char *bytes, size_t length);

/* Like realloc, but exits the program if memory runs out. */
void *text_allocate(void *old, size_t size);

#endif
