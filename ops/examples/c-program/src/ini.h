/* An INI file that can be changed without losing its comments, its order or its
 * blank lines. Keys before the first section are in the section "". */
#ifndef INI_H
#define INI_H

#include <stddef.h>

#include "text.h"

enum ini_kind { INI_OTHER, INI_SECTION, INI_ENTRY };

struct ini_line {
    enum ini_kind kind;
    char *raw;   /* the original text, without the line ending */
    char *name;  /* a section's name or an entry's key */
    char *value; /* an entry's value */
};

struct ini {
    struct ini_line *lines;
    size_t count;
};

/* Parses `text`. Returns 0 on success. Otherwise returns the number of the first invalid
 * line and sets `why`. */
size_t ini_parse(struct ini *ini, const char *text, const char **why);

/* Returns the key's value, or NULL if the key is missing. The last duplicate wins. */
const char *ini_get(const struct ini *ini, const char *section, const char *key);

/* Sets the key's value. Appends the key, and its section, if they are missing. */
void ini_set(struct ini *ini, const char *section, const char *key, const char *value);

/* Removes all entries with this key and returns their number. */
size_t ini_remove(struct ini *ini, const char *section, const char *key);

/* Appends the file's current contents to `text`. */
void ini_write(const struct ini *ini, struct text *text);

void ini_free(struct ini *ini);

#endif
