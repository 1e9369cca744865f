/**
 * Keeps the library's SQL from running code of other roles. PostgreSQL looks for functions, operators and types in every
 * schema of the `search_path`, and prefers the closest match. A role that may create objects in `public` could thus
 * define `cardinality(bytea[])`, which a commit would call with the application's privileges.
 *
 * 1. Every function has the clause `SET search_path`, which `pinFunction` adds.
 * 2. A procedure with that clause cannot COMMIT. It qualifies its names, or pins the path in its transaction.
 * 3. Views, defaults, checks and the conditions of triggers resolve their names once, in the creation script, which
 *    pins the path.
 * 4. On the backend's connections, `PIN_PATH_QUERY` precedes every query that has unqualified names (`connection.ts`).
 *    No session's path is changed, because a pooler shares its sessions with the application.
 * 5. A statement in an application's own transaction qualifies all names, and leaves the path alone.
 * 6. A call of one of the store's routines has arguments of exactly the declared types, so no overload in the store's own
 *    schema is a closer match.
 */

/** Unless `pg_temp` is listed, PostgreSQL searches it first for tables and types. */
export const SAFE_PATH = "pg_catalog, pg_temp"

/** Pins the path until the current transaction ends. */
export const PIN_PATH = `SET LOCAL search_path = ${SAFE_PATH}`

/** Like `PIN_PATH`, which would log a warning without a preceding BEGIN. It returns no row. */
export const PIN_PATH_QUERY = `SELECT WHERE pg_catalog.set_config('search_path', '${SAFE_PATH}', true) IS NULL`

/** Pins the path of the function that a statement creates. Any other statement is returned unchanged. */
export const pinFunction = (statement: string): string =>
  /^CREATE (?:OR REPLACE )?FUNCTION /.test(statement) ? `${statement} SET search_path = ${SAFE_PATH}` : statement

/** The operator `=`, for SQL that runs under any path. */
export const EQUALS = "OPERATOR(pg_catalog.=)"

/** Builds a condition, for SQL that runs under any path, that is true if a setting has one of the values. */
export const settingIs = (name: string, ...values: ReadonlyArray<string>): string =>
  `(pg_catalog.current_setting('${name}') ${EQUALS} ${values.length === 1 ? `'${values[0]}'` : `ANY ('{${values}}')`})`
