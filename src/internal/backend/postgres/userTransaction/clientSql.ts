/**
 * SQL text for `transactWith`, which lets an application write to the store inside its own SQL transaction. Each use of
 * it (a _call_) runs stored functions that put the writes in the table `staged_writes` (`stagedWrites.ts`). A trigger
 * on that table applies them at the application's COMMIT (`stagedCommit.ts`).
 *
 * This text is separate from those definitions, because they import much of the driver, which a program on another
 * backend should not load. It runs under the application's `search_path`, so it qualifies every name.
 */

/** The number of parameters of each stored function. */
const PARAMETER_COUNTS = { begin_call: 2, read_for_call: 4, stage_call: 9 }

export type CallFunction = keyof typeof PARAMETER_COUNTS

/**
 * Builds a call of one of the functions. Each parameter is a string, which no client converts. Unlike `text`, `varchar`
 * is a keyword, so it needs no schema.
 */
export const callSql = (schema: string, name: CallFunction): string =>
  `${schema}.${name}(${Array.from({ length: PARAMETER_COUNTS[name] }, (_, i) => `$${i + 1}::varchar`).join(", ")})`

/** Returns the statement that makes the trigger fire under every `session_replication_role`. An error quotes it. */
export const enableTriggerSql = (schema: string): string =>
  `ALTER TABLE ${schema}.staged_writes ENABLE ALWAYS TRIGGER commit_staged_writes`
