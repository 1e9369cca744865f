/**
 * Builds large stores quickly. A small template is written through the public API with a clock that is eight days behind,
 * and its rows are then copied with new ids.
 *
 * The copying knows two parts of the key layout: the shard of an alarm or an expiry entry, and the versionstamp of an
 * event. It does not multiply the stored counters, so the benchmarks count rows with SQL.
 */
import { Effect, Layer } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import * as fs from "node:fs"
import { DatabaseSync } from "node:sqlite"
import { setTimeout as sleep } from "node:timers/promises"
import { fileURLToPath } from "node:url"
import { Client } from "pg"
import { hash, SHARD_COUNT } from "../../src/internal/queue/readyIndex.ts"
import { startApplication } from "../support/library.ts"
import { newSqliteUrl, queryOnce } from "../support/sql.ts"
import { Account, application, CRASHED, Mails, Order, seen } from "./application.ts"

const TEMPLATE_OBJECTS = 250
const AGE_MILLIS = 8 * 86_400_000

const openAccount = (id: string, events: number, idempotencyKey?: string) =>
  Effect.tap(
    Account.client({ tuid: [id] }),
    (account) => account.call("Open", { email: "ada@example.org", events }, { idempotencyKey, timeout: "1 minute" })
  )

/** `create` makes one object with `items` rows of the table `table`, which the benchmarks count. */
export const KINDS = {
  jobs: {
    table: "ended",
    items: 1,
    create: (id: string) => Tenant.transact(Mails.add(id, { to: "ada@example.org", template: "receipt" }))
  },
  events: { table: "order", items: 4, create: (id: string) => openAccount(id, 4) },
  records: { table: "idem", items: 1, create: (id: string) => openAccount(id, 0, `open-${id}`) },
  executions: { table: "ended", items: 1, create: (id: string) => Order.execute({ id }) },
  servers: {
    table: "idem",
    items: 1,
    create: (id: string) =>
      Effect.flatMap(
        openAccount(id, 2, `open-${id}`),
        (account) => account.castLater("Remind", undefined, { delay: "30 days", id: "remind" })
      )
  }
}

export type Kind = keyof typeof KINDS

export const until = async (isDone: () => boolean | Promise<boolean>): Promise<void> => {
  while (!(await isDone())) await sleep(5)
}

const openTenant = Effect.flatMap(
  Backend.Backend,
  (backend) => Effect.map(backend.directory.open(["bench"]), (prefix) => ({ backend, prefix: Buffer.from(prefix) }))
)

const toText = (bytes: Uint8Array) => Buffer.from(bytes).toString("latin1")

/** The rows of the template's process, host and notifications, which would make the application wait for them. */
const TRANSIENT = [[1, "p"], [1, "h"], [1, "d", "Account", "log"]].map((prefix) => toText(Tuple.pack(prefix)))

/** Matches the id of a template's object, or that of an execution. */
const ID = /~T\d{10}|(?<=[^!-~])[0-9a-f]{32}/g

/** Returns the rows of a tenant with objects of one kind, and with a job that is running. Their keys lack the prefix. */
const makeTemplate = async (folder: string, kind: Kind) => {
  const realNow = Date.now
  Date.now = () => realNow() - AGE_MILLIS
  await using runtime = await startApplication(newSqliteUrl(folder), application)
  const ids = Array.from({ length: TEMPLATE_OBJECTS }, (_, n) => `~T${`${n}`.padStart(10, "0")}`)
  const create: (id: string) => Effect.Effect<unknown, unknown, any> = KINDS[kind].create
  await runtime.runPromise(Effect.forEach(ids, create, { concurrency: 16 }))
  seen.marks.clear()
  await runtime.runPromise(Tenant.transact(Mails.add(CRASHED, { to: "", template: "" })))
  await until(async () => {
    const { due, running } = await runtime.runPromise(Tenant.transact(Mails.counts))
    return seen.marks.has("crashed") && due + running === 1
  })
  const template = await runtime.runPromise(Effect.gen(function*() {
    const { backend, prefix } = yield* openTenant
    const driver = yield* backend.begin
    const { begin, end } = Tuple.range([1], prefix)
    const rows = yield* driver.getRange(begin, end, { limit: 1_000_000, reverse: false })
    const version = yield* driver.readVersion
    driver.close()
    return {
      version,
      rows: rows.map(({ key, value }) => [toText(key.subarray(prefix.length)), toText(value)] as const)
    }
  }))
  await runtime.dispose()
  Date.now = realNow
  return template
}

const templates = new Map<Kind, Awaited<ReturnType<typeof makeTemplate>>>()

/** Returns a row of the template in one of `copies` copies. The ids of the copies are spread like random ones. */
const copyRow = ([key, value]: readonly [string, string], copy: number, copies: number) => {
  const rename = (id: string) => {
    const spread = hash(Buffer.from(`${id} ${copy}`)).toString(16).padStart(8, "0")
    return `${spread}${copy.toString(16).padStart(4, "0")}${id.slice(12)}`
  }
  const [newKey, newValue] = [key, value].map((text) => Buffer.from(text.replace(ID, rename), "latin1"))
  const isAlarm = key.includes("\x02alarm\0") || key.includes("\x02expiry\0")
  if (isAlarm) {
    const tuple = Tuple.unpack(newKey!)
    // The shard and the due time precede the tuid.
    const tuidAt = tuple.findLastIndex(Array.isArray)
    const shard = hash(Tuple.pack(tuple[tuidAt] as Tuple.Tuple)) % SHARD_COUNT
    return [Tuple.pack(tuple.with(tuidAt - 2, shard)), newValue!] as const
  }
  // The last 12 bytes of an event's keys are a versionstamp. Its version is multiplied, so that the copies interleave.
  const isEvent = key.includes("\x02e\0\x02Account\0") && key.at(-13) === "\x33"
  if (isEvent) newKey!.writeUInt32BE(newKey!.readUInt32BE(key.length - 8) * copies + copy, key.length - 8)
  return [newKey!, newValue!] as const
}

type Rows = ReadonlyArray<readonly [key: Uint8Array, value: Uint8Array]>

const insert = async (url: string, copies: number, rowsOf: (copy: number) => Rows): Promise<void> => {
  if (url.startsWith("file:")) {
    using database = new DatabaseSync(fileURLToPath(url))
    database.exec("PRAGMA cache_size = -1000000; BEGIN")
    const statement = database.prepare("INSERT OR REPLACE INTO kv VALUES (?, ?)")
    for (let copy = 0; copy < copies; copy++) for (const row of rowsOf(copy)) statement.run(...row)
    return database.exec("COMMIT; PRAGMA wal_checkpoint(TRUNCATE)")
  }
  const client = new Client(url)
  await client.connect()
  await client.query("SET synchronous_commit = off")
  const text = "INSERT INTO effect_dgen.data SELECT * FROM unnest($1::bytea[], $2::bytea[]) ON CONFLICT DO NOTHING"
  let previous: Promise<unknown> | undefined
  for (let copy = 0; copy < copies; copy++) {
    const rows = rowsOf(copy)
    await previous
    previous = client.query(text, [rows.map(([key]) => key), rows.map(([, value]) => value)])
  }
  await previous
  await client.query("VACUUM ANALYZE effect_dgen.data")
  await client.end()
}

/** A store with one tenant. */
export class Store {
  readonly url: string

  private constructor(url: string) {
    this.url = url
  }

  /** Returns an empty store: a new SQLite file in `folder`, or else the PostgreSQL database, which is emptied. */
  static async empty(folder: string, postgresUrl: string | undefined): Promise<Store> {
    if (postgresUrl !== undefined) await queryOnce(postgresUrl, "DROP SCHEMA IF EXISTS effect_dgen CASCADE")
    return new Store(postgresUrl ?? newSqliteUrl(folder))
  }

  /** Writes `count` expired items, and a job whose worker has crashed. */
  async fill(folder: string, kind: Kind, count: number): Promise<void> {
    if (!templates.has(kind)) templates.set(kind, await makeTemplate(folder, kind))
    const { rows, version } = templates.get(kind)!
    const copies = count / KINDS[kind].items / TEMPLATE_OBJECTS
    const runtime = await startApplication(this.url, Layer.empty)
    const { backend, prefix } = await runtime.runPromise(openTenant)
    await runtime.runPromise(backend.advanceVersion!((version + 1n) * BigInt(copies)))
    // A commit stores the new version.
    await runtime.runPromise(Tenant.transact(Transaction.set(["filled"], Uint8Array.of(1))))
    await runtime.dispose()
    const stored = rows.filter(([key]) => !TRANSIENT.some((prefix) => key.startsWith(prefix)))
    const { own = [], shared = [] } = Object.groupBy(stored, (row) => row.join().match(ID) ? "own" : "shared")
    await insert(this.url, copies, (copy) =>
      (copy === 0 ? [...shared, ...own] : own)
        .map((row) => copyRow(row, copy, copies))
        .map(([key, value]) => [Buffer.concat([prefix, key]), value]))
  }

  /** Counts the rows of a table of the key layout. */
  async count(table: string): Promise<number> {
    const hex = Buffer.from(Tuple.pack([table])).toString("hex")
    if (!this.url.startsWith("file:")) {
      const text = `SELECT count(*)::int FROM effect_dgen.data WHERE position('\\x${hex}'::bytea IN key) > 0`
      return (await queryOnce(this.url, text)).count
    }
    using database = new DatabaseSync(fileURLToPath(this.url))
    return Number(database.prepare(`SELECT count(*) AS count FROM kv WHERE instr(k, x'${hex}') > 0`).get()!.count)
  }

  /** Returns the size of the rows and their index on disk. */
  async bytes(): Promise<number> {
    if (this.url.startsWith("file:")) return fs.statSync(fileURLToPath(this.url)).size
    return (await queryOnce(this.url, "SELECT pg_database_size(current_database())::float8 AS size")).size
  }

  [Symbol.dispose](): void {
    if (this.url.startsWith("file:")) fs.rmSync(fileURLToPath(this.url))
  }
}
