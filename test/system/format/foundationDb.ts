/**
 * FoundationDB tenants as text: each one's path as JSON, and then its prefix and rows as in `dump.ts`. The first row is the
 * format marker. The directory layer's own rows are left out, because their format is FoundationDB's.
 */
import { Effect } from "effect"
import { Backend, Tuple } from "effect-dgen"
import type { FdbModule } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { endOfRawPrefix } from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { fakeLayer, makeFake } from "../../backend/foundationdb/fake.ts"
import { withDriver, write } from "../../support/driver.ts"
import * as Dump from "./dump.ts"

const moveTo = (prefix: Uint8Array, key: Uint8Array) => Buffer.concat([prefix, key.subarray(Dump.prefixOf(key).length)])

/** Replaces the random id in a format marker with one of the same length. */
const withFixedId = (marker: Uint8Array) =>
  Tuple.pack(
    Tuple.unpack(marker).map((part) => part instanceof Uint8Array ? new Uint8Array(part.length).fill(1) : part)
  )

/** Creates the tenants of the scenarios' dumps through the driver, and returns what the cluster then stores for them. */
export const dumpTenants = (dumps: ReadonlyArray<string>) =>
  Effect.gen(function*() {
    const backend = yield* Backend.Backend
    const directories = Dump.byDirectory(dumps.flatMap(Dump.parse))
    const sections: Array<string> = []
    for (const entry of directories.get("%FE")!) {
      const [table, ...path] = Tuple.unpack(entry.key, 1) as ReadonlyArray<string>
      if (table !== "path") continue
      const prefix = yield* backend.directory.open(path)
      const rows = directories.get(Dump.escape(entry.value)) ?? []
      yield* write(backend, ...rows.map(({ key, value }) => ({ op: "set" as const, key: moveTo(prefix, key), value })))
      const [marker, ...stored] = yield* withDriver(
        backend,
        (driver) => driver.getRange(prefix, endOfRawPrefix(prefix), { limit: Infinity, reverse: false })
      )
      const fixedMarker = { key: marker!.key, value: withFixedId(marker!.value) }
      sections.push(`${JSON.stringify(path)}\n${Dump.format([fixedMarker, ...stored])}`)
    }
    return sections.join("\n")
  }).pipe(Effect.provide(fakeLayer(makeFake())))

/** Writes the tenants of a fixture into an empty cluster, without the driver. */
export const loadTenants = async (fdb: FdbModule, clusterFile: string | undefined, fixture: string) => {
  const database = fdb.open(clusterFile, { max_watches: 1, transaction_timeout: 60_000, transaction_retry_limit: 0 })
  try {
    const layer = new fdb.DirectoryLayer({ allowManualPrefixes: true })
    const transaction = database.rawCreateTransaction()
    for (const section of fixture.split("\n\n")) {
      const [path, ...lines] = section.split("\n")
      const rows = Dump.parse(lines.join("\n"))
      await layer.create(transaction, JSON.parse(path!), undefined, Buffer.from(rows[0]!.key))
      for (const { key, value } of rows) transaction.set(key, value)
    }
    await transaction.rawCommit()
  } finally {
    database.close()
  }
}
