/** The choice of a store, for examples that keep their data. */
import { PostgresBackend, SqliteBackend } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"

/** Returns the backend for a PostgreSQL URL or a SQLite file. The SQLite backend creates the file, but not its folder. */
export const backendAt = (store: string) => {
  if (store === "") throw new Error("The variable that names the store is empty. Unset it, or give it a file or a URL.")
  if (/^postgres(ql)?:/.test(store)) return PostgresBackend.layer({ url: store })
  fs.mkdirSync(path.dirname(store), { recursive: true, mode: 0o700 })
  return SqliteBackend.layer({ filename: store })
}
