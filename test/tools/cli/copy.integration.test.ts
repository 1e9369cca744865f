import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Layer, Schema, type Scope } from "effect"
import {
  Admin,
  Backend,
  type BackendError,
  DgenQueue,
  DgenServer,
  Jobs,
  MemoryBackend,
  SqliteBackend,
  Tenant,
  Transaction
} from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { copyKey } from "../../../src/internal/store/keys/layout.ts"
import { copy, type CopyEndpoint, type CopyProgress } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import * as ProgressBar from "../../../src/internal/tools/cli/maintenance/copyProgress.ts"
import { forEachBatch } from "../../../src/internal/tools/cli/maintenance/tenantScan.ts"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"
import { withDriver } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()

const build = (layer: Layer.Layer<Backend.Backend, BackendError.BackendError>) =>
  Effect.map(Layer.build(Layer.fresh(layer)), (context) => Context.get(context, Backend.Backend))

const endpoint = (
  backend: Backend.Backend["Service"],
  name: string,
  ...names: ReadonlyArray<string>
): CopyEndpoint => ({
  backend,
  path: names,
  name
})

/** Runs an effect in the tenant of a copy endpoint. */
const inTenant = <A, E>(location: CopyEndpoint, effect: Effect.Effect<A, E, Tenant.Tenant | Scope.Scope>) =>
  Effect.scoped(effect).pipe(
    Effect.provide(
      Layer.fresh(Tenant.layer(location.path)).pipe(Layer.provide(Layer.succeed(Backend.Backend, location.backend)))
    )
  )

/** Writes `rows` rows with a mix of short and long values. Large counts span several copy batches. */
const fill = (location: CopyEndpoint, rows: number) =>
  inTenant(
    location,
    Effect.forEach(
      Array.from({ length: Math.ceil(rows / 100) }, (_, i) => i * 100),
      (from) =>
        Tenant.transact(Effect.forEach(
          Array.from({ length: Math.min(100, rows - from) }, (_, i) => from + i),
          (n) => Transaction.set(["row", n], new Uint8Array(n % 50 === 0 ? 20_000 : n % 300).fill(n))
        )),
      { discard: true }
    )
  )

/** Returns the rows of a tenant as hex, excluding the keys that belong to running processes. */
const readRows = (location: CopyEndpoint) =>
  Effect.gen(function*() {
    const rows: Array<readonly [string, string]> = []
    const prefix = yield* location.backend.directory.open(location.path)
    yield* forEachBatch(location.backend, prefix, {}, (batch) =>
      Effect.sync(() => {
        for (const row of batch) {
          rows.push([Buffer.from(row.key).toString("hex"), Buffer.from(row.value).toString("hex")])
        }
      }))
    return rows
  })

const defaultOptions = { restart: false as const, progress: () => Effect.void }

const failureMessage = <A, R>(effect: Effect.Effect<A, { readonly message: string }, R>) =>
  Effect.map(Effect.flip(effect), (error) => error.message)

describe("copy", () => {
  it.live("copy reproduces exactly the source's rows across backends and leaves no progress key", () =>
    Effect.gen(function*() {
      const memory = endpoint(yield* build(MemoryBackend.layer), "memory", "a")
      const file = endpoint(
        yield* build(SqliteBackend.layer({ filename: path.join(folder, "kinds.db") })),
        "file",
        "b",
        "c"
      )
      // Create another tenant first, so that the source and target prefixes differ.
      yield* fill(endpoint(file.backend, "other", "other"), 3)
      yield* fill(memory, 2_500)
      const summary = yield* copy(memory, file, defaultOptions)
      assert.deepStrictEqual(yield* readRows(file), yield* readRows(memory))
      assert.strictEqual(summary.rows, 2_500)
      const prefix = yield* file.backend.directory.open(file.path)
      assert.strictEqual(yield* withDriver(file.backend, (driver) => driver.get(copyKey(prefix))), undefined)
      // Copy in the opposite direction.
      const back = endpoint(memory.backend, "back", "d")
      assert.deepStrictEqual(yield* copy(file, back, defaultOptions), summary)
    }).pipe(Effect.scoped))

  it.live("an interrupted copy resumes where it stopped", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "a")
      const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
      yield* fill(from, 3_000)
      const interruptAt = (rows: number) => (progress: CopyProgress) =>
        progress.phase === "copying" && progress.rows >= rows ? Effect.interrupt : Effect.void
      const seen: Array<number> = []
      for (const rows of [1, 800, 2_000]) {
        const exit = yield* Effect.exit(copy(from, to, { restart: false, progress: interruptAt(rows) }))
        assert.isTrue(Exit.isFailure(exit))
        seen.push((yield* readRows(to)).length)
      }
      assert.deepStrictEqual(seen, [...new Set(seen)].sort((a, b) => a - b))
      const copied: Array<number> = []
      yield* copy(from, to, {
        restart: false,
        progress: (progress) => Effect.sync(() => progress.phase === "copying" && copied.push(progress.rows))
      })
      assert.isAbove(copied[0]!, seen[2]!)
      assert.deepStrictEqual(yield* readRows(to), yield* readRows(from))
    }).pipe(Effect.scoped))

  it.live("copy rejects a non-empty target, and overwrites it with the restart option", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "a")
      const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
      yield* fill(from, 10)
      yield* fill(to, 20)
      const before = yield* readRows(to)
      assert.match(yield* failureMessage(copy(from, to, defaultOptions)), /to is not empty/)
      assert.deepStrictEqual(yield* readRows(to), before)
      yield* copy(from, to, { ...defaultOptions, restart: { confirm: Effect.void } })
      assert.deepStrictEqual(yield* readRows(to), yield* readRows(from))
    }).pipe(Effect.scoped))

  it.live("copy does not resume an unfinished copy from a different source", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "a")
      const other = endpoint(from.backend, "other", "b")
      const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
      yield* fill(from, 500)
      yield* fill(other, 500)
      yield* Effect.exit(copy(from, to, {
        restart: false,
        progress: ({ phase }) => phase === "copying" ? Effect.interrupt : Effect.void
      }))
      assert.match(yield* failureMessage(copy(other, to, defaultOptions)), /unfinished copy of from/)
    }).pipe(Effect.scoped))

  it.live("copy never deletes its source when the target is the same tenant under another name", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "same.db")
      const from = endpoint(yield* build(SqliteBackend.layer({ filename })), "source", "a")
      const to = endpoint(yield* build(SqliteBackend.layer({ filename })), "alias", "a")
      yield* fill(from, 10)
      assert.match(
        yield* failureMessage(copy(from, to, { ...defaultOptions, restart: { confirm: Effect.void } })),
        /overlap/
      )
      assert.strictEqual((yield* readRows(from)).length, 10)
    }).pipe(Effect.scoped))

  it.live("copy fails when the source or the target is written to during the copy", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "a")
      yield* fill(from, 1_000)
      for (const side of ["from", "to"] as const) {
        const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
        const write = inTenant(
          side === "from" ? from : to,
          Tenant.transact(Transaction.set([side], new Uint8Array(1)))
        )
        let wrote = false
        const progress = ({ phase }: CopyProgress) => {
          if (wrote || phase !== "copying") return Effect.void
          wrote = true
          return Effect.orDie(write)
        }
        assert.match(
          yield* failureMessage(copy(from, to, { restart: false, progress })),
          /another process wrote to the source or the target/
        )
      }
    }).pipe(Effect.scoped))

  it.live("copy fails when the source is empty or does not exist", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "nowhere")
      const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
      assert.match(yield* failureMessage(copy(from, to, defaultOptions)), /from is empty or does not exist/)
    }).pipe(Effect.scoped))

  it.live("a copied job sends its continuation to the server in the target tenant", () =>
    Effect.gen(function*() {
      const backend = yield* build(MemoryBackend.layer)
      const [from, to] = [endpoint(backend, "store", "a"), endpoint(backend, "store", "b")] as const
      const Work = Jobs.make("work", { data: Schema.Int })
      class Chat extends DgenServer.Service<Chat>()("Chat", {
        state: Schema.Int,
        messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) }) }
      }) {}
      yield* inTenant(from, Tenant.transact(Work.add(1, 1, { onEnd: Chat.continuation("Ended") })))
      yield* copy(from, to, defaultOptions)
      yield* inTenant(to, Tenant.transact(Work.remove(1)))
      const length = Tenant.transact(DgenQueue.length(Chat.queue()))
      assert.deepStrictEqual([yield* inTenant(from, length), yield* inTenant(to, length)], [0, 1])
    }).pipe(Effect.scoped))

  it.live("copied messages keep their order and precede messages later sent to the target", () =>
    Effect.gen(function*() {
      const from = endpoint(yield* build(MemoryBackend.layer), "from", "a")
      const to = endpoint(yield* build(MemoryBackend.layer), "to", "a")
      // Advance the source to versions that the target would not reach without the copy.
      yield* from.backend.advanceVersion!(1_000_000_000_000n)
      const serve = <A, E>(
        location: CopyEndpoint,
        consume: boolean,
        use: (server: Ledger["Service"]) => Effect.Effect<A, E, Scope.Scope>
      ) =>
        inTenant(
          location,
          Effect.flatMap(
            Ledger.start(ledger(), { tuid: ["Ledger"], consume }).pipe(Effect.provide(ledgerActions())),
            (server) => use(server as never)
          )
        )
      const queued = Array.from({ length: 20 }, (_, i) => `old ${i}`)
      yield* serve(
        from,
        false,
        (server) => Effect.forEach(queued, (item) => server.cast("Record", { item }), { discard: true })
      )
      yield* copy(from, to, defaultOptions)
      yield* serve(to, false, (server) => server.cast("Record", { item: "new" }))
      const items = yield* serve(to, true, (server) => server.call("Items"))
      assert.deepStrictEqual(items, [...queued, "new"])
    }).pipe(Effect.scoped))
})

describe("the progress bar", () => {
  it("the progress bar redraws in place on a terminal, and prints a line per 10 % otherwise", () => {
    const draw = (isTTY: boolean) => {
      let text = ""
      const bar = ProgressBar.make({ isTTY, write: (more) => (text += more) })
      for (let rows = 0; rows <= 1_000; rows += 10) {
        Effect.runSync(bar.show({ phase: "copying", rows, bytes: rows * 1_000, totalRows: 1_000 }))
      }
      Effect.runSync(bar.end)
      return text
    }
    const terminal = draw(true)
    assert.isTrue(terminal.endsWith("\n"))
    assert.strictEqual(terminal.split("\n").length, 2)
    assert.include(terminal, `[${"#".repeat(30)}] 100 %  1,000 rows, 1.0 MB`)
    const lines = draw(false).trim().split("\n")
    assert.strictEqual(lines.length, 11)
    assert.match(lines[5]!, /\[#{15}-{15}\] {2}50 %/)
  })
})

class Note extends DgenServer.Service<Note>()("Note", {
  state: Schema.Struct({ text: Schema.String }),
  messages: { Read: DgenServer.call({ success: Schema.String }) }
}) {}

describe("the effect-dgen executable", () => {
  const main = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")

  interface CliResult {
    readonly code: number | null
    readonly out: string
    readonly err: string
  }
  /** Runs the CLI in a child process. */
  const spawnCli = (args: ReadonlyArray<string>, nodeArgs: ReadonlyArray<string> = []) =>
    Effect.callback<CliResult>((resume) => {
      const child = spawn(process.execPath, [...nodeArgs, main, ...args], { stdio: ["ignore", "pipe", "pipe"] })
      let out = ""
      let err = ""
      child.stdout.on("data", (chunk) => out += chunk)
      child.stderr.on("data", (chunk) => err += chunk)
      child.on("close", (code) => resume(Effect.succeed({ code, out, err })))
      return Effect.sync(() => child.kill("SIGKILL"))
    })

  it.live(
    "a copy between SQLite files that is killed midway completes when it is run again",
    () =>
      Effect.gen(function*() {
        skipUnless("signals")
        const [source, target] = [path.join(folder, "source.db"), path.join(folder, "target.db")]
        const behaviour = Note.behaviour({
          init: Effect.succeed({ text: "saved" }),
          handlers: { Read: (_, state) => DgenServer.reply(state.text, state) }
        })
        const from = yield* build(SqliteBackend.layer({ filename: source }))
        const location = endpoint(from, "source", "my-app", "notes")
        yield* inTenant(location, Note.start(behaviour, { tuid: ["note"] }))
        yield* fill(location, 20_000)
        const args = ["copy", "--from", `sqlite:${source}`, "--to", `sqlite:${target}`, "--tenant", "my-app/notes"]
        const killed = yield* spawnCli(args, ["--import", new URL("killDuringCopy.ts", import.meta.url).href])
        assert.strictEqual(killed.code, null)
        assert.match(killed.err, /copying/)
        const again = yield* spawnCli(args)
        assert.strictEqual(again.code, 0, again.err)
        assert.match(again.out, /^copied and verified 2\d{4} rows, \d+ bytes, sha256 [0-9a-f]{64}\n$/)
        const to = endpoint(yield* build(SqliteBackend.layer({ filename: target })), "target", "my-app", "notes")
        const { items } = yield* inTenant(to, Tenant.transact(Admin.audit.list()))
        assert.deepStrictEqual(items.map(({ outcome }) => outcome), ["succeeded", "started"])
        const copied = (yield* readRows(to)).filter(([key]) => !Buffer.from(key, "hex").includes("audit"))
        assert.deepStrictEqual(copied, yield* readRows(location))
        const text = yield* inTenant(
          to,
          Effect.flatMap(Note.start(behaviour, { tuid: ["note"] }), (server) => server.call("Read"))
        )
        assert.strictEqual(text, "saved")
      }).pipe(Effect.scoped),
    { timeout: 120_000 }
  )

  for (
    const [title, args, expectedError] of [
      ["no command", [], /a command is required/],
      ["an unknown command", ["move"], /no command "move"/],
      ["an unknown option", ["copy", "--form", "x"], /--form/],
      ["no source", ["copy", "--to", "sqlite:a.db", "--tenant", "a"], /--from must be sqlite:FILE/],
      ["a source that does not exist", ["copy", "--from", "sqlite:/nowhere.db"], /nowhere\.db does not exist/],
      ["an unknown kind of store", ["copy", "--from", `sqlite:${main}`, "--to", "redis:1"], /--to must be sqlite:FILE/],
      ["no tenant", ["copy", "--from", `sqlite:${main}`, "--to", "foundationdb:"], /--tenant/],
      [
        "an empty name in the tenant path",
        ["copy", "--from", `sqlite:${main}`, "--to", "foundationdb:", "--tenant", "a//b"],
        /--tenant must be one or more names/
      ]
    ] as const
  ) {
    it.live(`the CLI prints usage and exits with code 2 when given ${title}`, () =>
      Effect.gen(function*() {
        const { code, err, out } = yield* spawnCli(args)
        assert.deepStrictEqual([code, out], [2, ""])
        assert.match(err, expectedError)
        assert.include(err, "--to-tenant")
      }))
  }
})
