/* The command-line interface. */
#ifndef COMMANDS_H
#define COMMANDS_H

/* Runs a command and returns the exit code: 0 for success, 1 if the key was not found,
 * 2 for a usage error or an invalid file, 3 for a system error. */
int command_run(int count, char **words);

#endif
