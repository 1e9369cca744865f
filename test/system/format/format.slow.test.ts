/** The stored format is frozen (rule U2). `test/README.md` says what to do when one of these tests fails. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Stream } from "effect"
import { Admin, Backend, MemoryBackend, SqliteBackend, Tenant } from "effect-dgen"
import { hash } from "node:crypto"
import * as fs from "node:fs"
import * as path from "node:path"
import { SummaryCodec } from "../../../src/internal/backend/postgres/notifications/writeSummary.ts"
import { TABLES } from "../../../src/internal/tools/admin/check/catalog.ts"
import { fakeLayer, makeFake } from "../../backend/foundationdb/fake.ts"
import { range, withDriver } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import * as Dump from "./dump.ts"
import { finish } from "./finish.ts"
import { fileOf, FORMATS, read, readDumps } from "./fixtures.ts"
import { dumpTenants, loadTenants } from "./foundationDb.ts"
import { clearManyRows, crashedRows, load, runningRows } from "./rows.ts"
import { PATH } from "./scenario.ts"
import { expand, postgresSchema, sqliteSchema, withSqlite } from "./sql.ts"
import { SUMMARY, vectors } from "./vectors.ts"

/** Users have stores of a released format, so its digest never changes. A new format adds a line. */
const DIGESTS: Record<number, string> = {
  22: "9d5214636924afdf012654cdcba137974f95d758eb68f97f6059ad7490ebbd29"
}

const folder = temporaryFolder()

const assertSameRows = (
  ...sides: [written: ReadonlyArray<Backend.KeyValue>, frozen: ReadonlyArray<Backend.KeyValue>]
) => {
  const [written, frozen] = sides.map((rows) => Dump.normalize(Dump.format(rows))) as [Array<string>, Array<string>]
  assert.deepStrictEqual(
    written.filter((line) => !frozen.includes(line)),
    frozen.filter((line) => !written.includes(line))
  )
}

/** Whether a process has written these tables before it ends is a race. The scenario of the running process covers them. */
const BACKGROUND_TABLE = /^(1\/(h|heartbeat|m|p\/registry|r\/hours)|p\/record|r|r\/tenant|d\/(log|watch))$/

const isForeground = ({ key }: Backend.KeyValue) => {
  const table = Dump.tableOf(key)
  return table === undefined || !BACKGROUND_TABLE.test(Dump.nameOf(table))
}

describe("the current format", () => {
  it("the fixture of the current format has a row of every table", () => {
    const found = new Set(readDumps().flatMap(Dump.parse).map(({ key }) => Dump.tableOf(key)))
    assert.deepStrictEqual(TABLES.filter((table) => !found.has(table)).map(Dump.nameOf), [])
  })

  it.live("a running process writes the keys and bytes of the fixture", () =>
    Effect.map(runningRows, (rows) => assertSameRows(rows, Dump.parse(read("running.txt")))))

  it.live("processes that crash leave the keys and bytes of the fixture", () =>
    Effect.map(
      crashedRows,
      (rows) => assertSameRows(rows.filter(isForeground), Dump.parse(read("crashed.txt")).filter(isForeground))
    ))

  it("hashes, notifications and rare variants of values are those of the fixture", () => {
    assert.strictEqual(vectors, read("vectors.txt"))
    assert.deepStrictEqual(new SummaryCodec("store").decode(read("postgresSummary.txt")), SUMMARY)
  })

  it("a new PostgreSQL store gets the tables and functions of the fixture", () =>
    assert.strictEqual(postgresSchema(), read("postgresSchema.sql")))

  it.live("new FoundationDB tenants get the format markers of the fixture", () =>
    Effect.map(dumpTenants(readDumps()), (dump) => assert.strictEqual(dump, read("foundationdb.txt"))))

  it.live("a new SQLite store has the header and the tables of the fixture", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "new.db")
      yield* Effect.provide(clearManyRows, SqliteBackend.layer({ filename }))
      assert.strictEqual(withSqlite(filename, sqliteSchema).trim(), read("sqlite.sql").split("\n\n")[0])
    }))

  it.live("the consistency check reports how many servers, rows of definitions and rows of jobs it has checked", () =>
    Effect.gen(function*() {
      const [dump, reports] = [read("running.txt"), [] as Array<Admin.CheckProgress>]
      yield* load([dump])
      const check = Admin.tenants.check({ onProgress: (progress) => void reports.push(progress) })
      yield* Effect.provide(Stream.runDrain(check), Tenant.layer(PATH))
      assert.deepStrictEqual(reports.at(-1), {
        // The heartbeat of the process is stored outside the tenant.
        rows: dump.match(/^%15%01(?!%02heartbeat)/gm)!.length,
        servers: new Set(dump.match(/^%15%01%02s%00.*?%05.*?(%00|%01)%00%02/gm)).size,
        definitions: dump.match(/^%15%01%02[ade]%00/gm)!.length,
        jobs: dump.match(/^%15%01%02j%00/gm)!.length
      })
    }).pipe(Effect.provide(MemoryBackend.layer)))
})

describe.each(FORMATS)("format %i", (format) => {
  it("the fixture of a released format exists and has not been rewritten", () => {
    const files = fs.readdirSync(fileOf("", format)).sort().map((name) => read(name, format))
    assert.strictEqual(hash("sha256", files.join("")), DIGESTS[format], "Restore the files, and raise FORMAT_VERSION")
  })

  it.live("a new process finishes the work in the rows of a released format", () =>
    finish(MemoryBackend.layer, load(readDumps(format))))

  it.live("a new process finishes the work in FoundationDB tenants of a released format, on the fake client", () => {
    const fake = makeFake()
    fake.advanceVersion(2 * Dump.FIRST_VERSION)
    return finish(
      fakeLayer(fake),
      Effect.promise(() => loadTenants(fake.fdb, undefined, read("foundationdb.txt", format)))
    )
  })

  it.live("a new process finishes the work in a SQLite store of a released format", () => {
    const filename = path.join(folder, `${format}.db`)
    withSqlite(filename, (db) => db.exec(expand(read("sqlite.sql", format), "x'")))
    const cleared = Effect.flatMap(
      Backend.Backend,
      (backend) => withDriver(backend, (driver) => range(driver, "a", "b"))
    )
    return finish(
      SqliteBackend.layer({ filename }),
      Effect.map(cleared, (rows) => assert.deepStrictEqual(rows, [["az", "staged"]]))
    )
  })
})
