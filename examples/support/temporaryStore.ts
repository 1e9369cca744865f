/** A temporary SQLite store, for examples that start with no data. */
import { Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"

/** Returns a tenant layer on a new SQLite file. The file is deleted when the layer's scope closes. */
export const temporaryTenant = (name: string) =>
  Layer.unwrap(Effect.gen(function*() {
    const folder = yield* Effect.acquireRelease(
      Effect.sync(() => fs.mkdtempSync(path.join(os.tmpdir(), `${name}-`))),
      (created) => Effect.sync(() => fs.rmSync(created, { recursive: true }))
    )
    return Tenant.layer(["demo", name]).pipe(
      Layer.provide(SqliteBackend.layer({ filename: path.join(folder, `${name}.db`) }))
    )
  }))
