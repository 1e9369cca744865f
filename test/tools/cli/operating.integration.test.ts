/** Tests the CLI against a store that a running application uses, with the CLI's output piped. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Deferred, Effect, Layer, Logger, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, SqliteBackend, Tenant, Tuple } from "effect-dgen"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { PassThrough } from "node:stream"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { escapeLine, formatTable } from "../../../src/internal/tools/cli/terminal/output.ts"
import { until } from "../../server/support.ts"
import { deadPort } from "../../support/deadPort.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()
const filename = path.join(folder, "app.db")
const store = `sqlite:${filename}`
const main = path.join(import.meta.dirname, "../../../src/internal/tools/cli/main.ts")

interface CliResult {
  readonly code: number | null
  readonly out: string
  readonly err: string
}

/** Runs the CLI in a child process. With `stop`, closes the child's stdout after the first chunk. */
const spawnCli = (args: ReadonlyArray<string>, options: { env?: Record<string, string>; stop?: boolean } = {}) =>
  Effect.callback<CliResult>((resume) => {
    const child = spawn(process.execPath, [main, ...args], {
      stdio: ["ignore", "pipe", "pipe"],
      env: { ...process.env, ...options.env }
    })
    let out = ""
    let err = ""
    child.stdout.on("data", (chunk) => {
      out += chunk
      if (options.stop === true) child.stdout.destroy()
    })
    child.stderr.on("data", (chunk) => err += chunk)
    child.on("close", (code) => resume(Effect.succeed({ code, out, err })))
    return Effect.sync(() => child.kill("SIGKILL"))
  })

/** Runs a command in this process, which saves half a second of start-up. */
const run = Effect.fnUntraced(function*(args: ReadonlyArray<string>) {
  const texts = { out: "", err: "" }
  const stream = (name: "out" | "err") => ({ write: (text: string) => texts[name] += text })
  return yield* Effect.match(runTo(args, { out: stream("out"), err: stream("err") }), {
    onSuccess: (): CliResult => ({ code: 0, ...texts }),
    onFailure: (error): CliResult => ({ code: exitCodeFor(error), out: texts.out, err: texts.err + error.message })
  })
})

const payload = { text: Schema.String, pin: Schema.optionalKey(Schema.Redacted(Schema.String)) }

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Struct({ lines: Schema.Array(Schema.String) }),
  messages: {
    Add: DgenServer.cast({ payload }),
    Fail: DgenServer.cast({ payload }),
    Work: DgenServer.cast({ payload, locks: true })
  }
}) {}

const failHandler = { isFixed: false }
const behaviour = Cart.behaviour({
  init: Effect.succeed({ lines: [] }),
  handlers: {
    Add: ({ text }, state) => DgenServer.noReply({ lines: [...state.lines, text] }),
    Fail: ({ text }, state) =>
      failHandler.isFixed
        ? Effect.succeed(DgenServer.noReply({ lines: [...state.lines, text] }))
        : Effect.die(new Error("\u001b[31mred\u0007 \u202e")),
    Work: (_, state) => DgenServer.lock(state)
  }
})

const Mail = Jobs.make("mail", {
  data: Schema.Struct({ to: Schema.String, code: Schema.Redacted(Schema.String) }),
  maxAttempts: 1
})

const tenant = ["shop", "carts"]
const storeArgs = ["--store", store, "--tenant", "shop/carts"]
const runCommand = (command: string, ...args: ReadonlyArray<string>) => run([command, ...args, ...storeArgs])
const parseJsonLines = (result: CliResult): ReadonlyArray<any> => {
  assert.strictEqual(result.code, 0, result.err)
  return result.out.trim().split("\n").map((line) => JSON.parse(line))
}

/** Asserts that the output contains no terminal control characters and no redacted value. */
const assertSanitized = ({ err, out }: CliResult) => {
  // oxlint-disable-next-line no-control-regex
  assert.notMatch(out + err, /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u202e]/)
  assert.notInclude(out + err, "pin-1234")
}

/** Starts an application that hosts carts on the store while the CLI runs. */
const startApplication = Effect.gen(function*() {
  const host = Cart.layerHost(behaviour, {
    deadLetterThreshold: 1,
    lockTimeout: "1 hour",
    shutdownGrace: 0,
    restart: Schedule.forever
  }).pipe(Layer.provide(Cart.layerLocked({ Work: () => Effect.never })))
  return yield* Layer.build(Layer.fresh(
    host.pipe(
      Layer.provideMerge(Tenant.layer(tenant)),
      Layer.provideMerge(SqliteBackend.layer({ filename }))
    )
  ))
})

const quiet = Effect.provide(Logger.layer([]))

describe("the CLI on a store in use", () => {
  it.live(
    "the CLI lists and shows servers, requeues dead letters, casts, unlocks and kills",
    () =>
      Effect.gen(function*() {
        const context = yield* startApplication
        const inApplication = Effect.provideContext(context as Context.Context<any>) as <A, E>(
          effect: Effect.Effect<A, E, any>
        ) => Effect.Effect<A, E>
        const cart = (id: number) => inApplication(Cart.client({ tuid: ["cart", id] }))
        const row = (id: number) =>
          inApplication(Effect.map(
            Tenant.transact(Admin.servers.list({ prefix: ["cart", id] })),
            ({ items }) => items[0]
          ))
        const seven = yield* cart(7)
        yield* seven.cast("Add", {
          text: "\u001b]0;pwned\u0007 'x'; DROP TABLE data; --",
          pin: Redacted.make("pin-1234")
        })
        yield* seven.cast("Fail", { text: "y".repeat(200_000), pin: Redacted.make("pin-1234") })
        yield* (yield* cart(8)).cast("Work", { text: "w" })
        yield* until(row(7), (found) => found?.deadLetters === 1 && found.queueLength === 0)
        yield* until(row(8), (found) => found?.lock !== undefined)

        const listed = yield* runCommand("servers", "list")
        assertSanitized(listed)
        assert.match(listed.out, /^DEFINITION +TUID +QUEUE/)
        assert.match(listed.out, /Cart +\["cart",7\] +0 .* 1 +0 +\d+ +deadLetters/)
        assert.match(listed.out, /Cart +\["cart",8\] +1 .*Work \d+s/)
        const stuck = parseJsonLines(yield* runCommand("servers", "list", "--stuck", "--json", "--definition", "Cart"))
        assert.deepStrictEqual(stuck.map(({ tuid }) => tuid?.text), ["[\"cart\",7]", undefined])
        assert.deepInclude(stuck.at(-1), { scanned: 2, cursor: null })

        const server = yield* runCommand("servers", "get", "Cart", "[\"cart\",7]")
        assertSanitized(server)
        assert.include(server.out, "server       Cart (hosted)")
        assert.include(server.out, "\\u001b]0;pwned\\u0007 'x'; DROP TABLE data; --")
        assert.include((yield* runCommand("servers", "get", "Cart", "[\"cart\",8]")).out, "lock         Work (cast)")

        const dead = yield* runCommand("dead-letters", "list", "Cart", "[\"cart\",7]")
        assertSanitized(dead)
        assert.include(dead.out, "Error: \\u001b[31mred")
        assert.isBelow(dead.out.length, 50_000)
        const [letter] = parseJsonLines(yield* runCommand("dead-letters", "list", "Cart", "[\"cart\",7]", "--json"))
        assert.deepInclude(letter.payload.value, { pin: "<redacted>" })
        assert.isTrue(letter.payload.isTruncated)

        failHandler.isFixed = true
        const requeued = yield* runCommand("dead-letters", "requeue", "Cart", "[\"cart\",7]", letter.id)
        assert.strictEqual(requeued.code, 0, requeued.err)
        yield* until(seven.state, (state) => (state as any)?.lines.length === 2)
        assert.strictEqual((yield* runCommand("dead-letters", "requeue", "Cart", "[\"cart\",7]", letter.id)).code, 3)

        const cast = yield* runCommand(
          "servers",
          "cast",
          "Cart",
          "[\"cart\",9]",
          "Add",
          "{\"text\":\"by hand\"}",
          "--create"
        )
        assert.strictEqual(cast.code, 0, cast.err)
        const nine = yield* cart(9)
        yield* until(nine.state, (state) => (state as any)?.lines[0] === "by hand")
        assert.strictEqual((yield* runCommand("servers", "cast", "Cart", "[\"cart\",9]", "Gone", "{}")).code, 2)
        assert.strictEqual((yield* runCommand("servers", "cast", "Cart", "[\"cart\",9]", "Add", "{text}")).code, 2)

        const unlocked = yield* runCommand("servers", "unlock", "Cart", "[\"cart\",8]")
        assert.strictEqual(unlocked.code, 0, unlocked.err)
        yield* until(row(8), (found) => found?.lock?.attempts === 1)

        // The CLI cannot prompt for confirmation without a terminal.
        const refused = yield* runCommand("servers", "kill", "Cart", "[\"cart\",8]")
        assert.deepStrictEqual([refused.code, refused.out], [4, ""])
        assert.include(refused.err, "pass --yes")
        assert.isDefined(yield* row(8))
        assert.strictEqual((yield* runCommand("servers", "kill", "Cart", "[\"cart\",8]", "--yes")).code, 0)
        yield* until(row(8), (found) => found === undefined)
        for (const command of ["get", "unlock"]) {
          assert.strictEqual((yield* runCommand("servers", command, "Cart", "[\"cart\",8]")).code, 3)
        }
        assert.strictEqual((yield* runCommand("servers", "kill", "Cart", "[\"cart\",8]", "--yes")).code, 3)

        const checked = yield* runCommand("tenants", "check")
        assert.deepStrictEqual([checked.code, checked.out], [0, "no problems found\n"], checked.err)
        assert.include((yield* runCommand("tenants", "stats")).out, "Cart")
        assert.strictEqual((yield* spawnCli(["tenants", "list", "--store", store])).out, "shop/carts\n")
      }).pipe(Effect.scoped, quiet),
    240_000
  )

  it.live(
    "the CLI lists, pauses, requeues and removes jobs, and pauses and resets schedules",
    () =>
      Effect.gen(function*() {
        const layer = Tenant.layer(["shop", "mail"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
        const context = yield* Layer.build(Layer.fresh(layer))
        const inApplication = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) =>
          Effect.provideContext(effect, context)
        const storeArgs = ["--store", store, "--tenant", "shop/mail"]
        const runCommand = (command: string, ...args: ReadonlyArray<string>) => run([command, ...args, ...storeArgs])
        yield* inApplication(
          Effect.forEach(
            ["a", "b", "c"],
            (id) => Tenant.transact(Mail.add(id, { to: "\u001b[1mx", code: Redacted.make("pin-1234") }))
          )
        )
        const failingWorker = Mail.layerWorker(() => Effect.die(new Error("send failed\nsecond line")))
        yield* Effect.scoped(inApplication(
          Effect.andThen(
            Layer.build(failingWorker),
            until(Tenant.transact(Mail.counts), ({ dead }) => dead === 3)
          ) as any
        ))
        const types = yield* runCommand("jobs", "types")
        assert.match(types.out, /"mail" +0 +0 +0 +0 +3/)
        const listed = yield* runCommand("jobs", "list", "mail", "--state", "dead")
        assertSanitized(listed)
        assert.match(listed.out, /"a" +dead +1 .*Error: send failed +.*<redacted>/)
        const shown = yield* runCommand("jobs", "get", "mail", "a")
        assertSanitized(shown)
        assert.include(shown.out, "Error: send failed\\nsecond line")
        assert.strictEqual((yield* runCommand("jobs", "get", "mail", "none")).code, 3)
        assert.strictEqual((yield* runCommand("jobs", "pause", "mail")).out, "Paused \"mail\".\n")
        assert.include((yield* runCommand("jobs", "types")).out, "paused")
        assert.strictEqual(
          (yield* runCommand("jobs", "requeue", "mail", "a")).out,
          "Requeued the job \"a\" of type \"mail\". It still waits for the end of the pause of its type.\n"
        )
        assert.strictEqual((yield* runCommand("jobs", "requeue", "mail")).code, 2)
        assert.strictEqual(
          (yield* runCommand("jobs", "requeue-all", "mail")).out,
          "Requeued 2 jobs of type \"mail\". At least one pending job still waits for the end of the pause of its type.\n"
        )
        assert.strictEqual((yield* runCommand("jobs", "remove", "mail", "a")).code, 4)
        assert.strictEqual(
          (yield* runCommand("jobs", "remove", "mail", "a", "--yes")).out,
          "Removed the job \"a\" of type \"mail\".\n"
        )
        assert.strictEqual(
          (yield* runCommand("jobs", "remove-all", "mail", "--state", "pending", "--yes")).out,
          "Removed 2 jobs of type \"mail\".\n"
        )
        assert.strictEqual((yield* runCommand("jobs", "resume", "mail")).out, "Resumed \"mail\".\n")
        const cron = Mail.layerCron("nightly", {
          cron: "0 3 * * *",
          data: () => ({ to: "all", code: Redacted.make("pin-1234") })
        })
        const scheduleStored = Effect.andThen(
          Layer.build(cron),
          until(Tenant.transact(Admin.schedules.list("mail")), ({ items }) => items.length === 1)
        )
        yield* Effect.scoped(inApplication(scheduleStored as any))
        assert.match((yield* runCommand("schedules", "list")).out, /"mail" +nightly +0 3 \* \* \*/)
        assert.strictEqual((yield* runCommand("schedules", "pause", "mail", "nightly")).code, 0)
        assert.include((yield* runCommand("schedules", "list", "mail")).out, "paused")
        assert.strictEqual((yield* runCommand("schedules", "reset", "mail", "nightly")).code, 4)
        assert.strictEqual((yield* runCommand("schedules", "reset", "mail", "nightly", "--yes")).code, 0)
        assert.strictEqual((yield* runCommand("schedules", "reset", "mail", "none")).code, 3)
        assert.strictEqual((yield* runCommand("schedules", "reset", "mail")).code, 2)
      }).pipe(Effect.scoped, quiet),
    240_000
  )

  it.live("tenants pause holds an application's jobs until tenants resume", () =>
    Effect.gen(function*() {
      const Held = Jobs.make("held", { data: Schema.String })
      const command = (name: string) => run(["tenants", name, "--store", store, "--tenant", "paused"])
      const finished = Effect.map(
        Effect.andThen(Tenant.runUntilIdle(), Tenant.transact(Held.counts)),
        (counts) => counts.finished
      )
      yield* Layer.build(Held.layerWorker(() => Effect.void))
      assert.deepInclude(yield* command("pause"), { code: 0, err: "" })
      yield* Tenant.transact(Held.add("job", "job"))
      assert.strictEqual(yield* finished, 0)
      assert.deepInclude(yield* command("resume"), { code: 0, err: "" })
      assert.strictEqual(yield* finished, 1)
    }).pipe(
      Effect.scoped,
      Effect.provide(Layer.provide(Tenant.layer(["paused"]), SqliteBackend.layer({ filename }))),
      quiet
    ))

  it.live("the check command prints its findings and exits with code 5", () =>
    Effect.gen(function*() {
      const context = yield* Layer.build(Layer.fresh(
        Tenant.layer(["damaged"]).pipe(Layer.provideMerge(SqliteBackend.layer({ filename })))
      ))
      const { backend, prefix } = Context.get(context, CurrentTenant)
      const key = Tuple.pack(["s", "Cart", ["lost"], "state", 0, 1, 1], Tuple.pack([1], prefix))
      yield* Effect.acquireUseRelease(
        backend.begin,
        (driver) =>
          driver.commit({
            mutations: [{ op: "set", key, value: Uint8Array.of(1) }],
            readConflicts: [],
            writeConflicts: [{ begin: key, end: Ranges.endOf(key) }],
            watches: []
          }, () => {}),
        (driver) => Effect.sync(() => driver.close())
      )
      const found = yield* spawnCli(["tenants", "check", "--store", store, "--tenant", "damaged"])
      assert.strictEqual(found.code, 5)
      assert.match(
        found.out,
        /orphan +server +Cart \["lost"\] +parts of a state are stored, but the server's main record is missing/
      )
      assert.include(found.err, "the check found 1 problem")
      const [finding, summary] = (yield* run(["tenants", "check", "--store", store, "--tenant", "damaged", "--json"]))
        .out
        .trim().split("\n").map((line) => JSON.parse(line))
      assert.deepInclude(finding, { kind: "orphan", scope: "server", subject: "Cart [\"lost\"]" })
      assert.strictEqual(summary.problems, 1)
    }).pipe(Effect.scoped, quiet))

  it.live(
    "the CLI exits cleanly when its output pipe closes, and reads the store and tenant from the environment",
    () =>
      Effect.gen(function*() {
        const context = yield* Layer.build(Layer.fresh(
          Tenant.layer(["many"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
        ))
        yield* Effect.provideContext(
          Effect.forEach(Array.from({ length: 20 }, (_, i) => i), (i) =>
            Tenant.transact(Effect.forEach(
              Array.from({ length: 100 }, (_, n) => i * 100 + n),
              (n) => Mail.add(n, { to: "x".repeat(200), code: Redacted.make("pin-1234") })
            ))),
          context
        )
        const env = { EFFECT_DGEN_STORE: store, EFFECT_DGEN_TENANT: "many" }
        const all = yield* spawnCli(["jobs", "list", "mail", "--all", "--json", "--values"], { env })
        assert.strictEqual(all.out.trim().split("\n").length, 2_001)
        const some = yield* spawnCli(["jobs", "list", "mail", "--all", "--json", "--values"], { env, stop: true })
        assert.deepStrictEqual([some.code, some.err], [0, ""])
        const limited = yield* spawnCli(["jobs", "list", "mail", "--limit", "3"], { env })
        assert.strictEqual(limited.out.trim().split("\n").length, 4)
        assert.match(limited.err, /3 shown, 3 scanned\. There may be more: --cursor [0-9a-f]+/)
      }).pipe(Effect.scoped, quiet)
  )
})

describe("CLI arguments", async () => {
  const secret = `postgres://me:hunter2@127.0.0.1:${await deadPort()}/app`
  const cases: ReadonlyArray<readonly [title: string, args: ReadonlyArray<string>, code: number, says: RegExp]> = [
    ["no store", ["servers", "list", "--tenant", "a"], 2, /--store is required, unless EFFECT_DGEN_STORE is set/],
    ["no tenant", ["servers", "list", "--store", store], 2, /--tenant is required/],
    ["an unknown tenant", ["servers", "list", "--store", store, "--tenant", "missing"], 3, /no tenant missing/],
    ["an invalid tuid", ["servers", "get", "Cart", "[\"cart\",", ...storeArgs], 2, /"tuid" is invalid/],
    ["an empty tuid", ["servers", "get", "Cart", "[]", ...storeArgs], 2, /one or more tuple elements/],
    ["an invalid duration", ["servers", "list", "--older-than", "soon", ...storeArgs], 2, /must be a duration/],
    ["an invalid limit", ["servers", "list", "--limit", "many", ...storeArgs], 2, /limit/],
    [
      "an invalid cursor",
      ["servers", "list", "--cursor", "$(reboot)", ...storeArgs],
      2,
      /must be the cursor of a previous page/
    ],
    [
      "a store string without a scheme",
      ["servers", "list", "--store", "me:hunter2@host", "--tenant", "a"],
      2,
      /--store must be/
    ],
    ["an unreachable PostgreSQL server", ["tenants", "list", "--store", secret], 1, /effect-dgen: /]
  ]
  for (const [title, args, code, expectedError] of cases) {
    it.live(`given ${title}, the CLI exits with code ${code} and prints no password`, () =>
      Effect.gen(function*() {
        const result = yield* spawnCli(args, { env: { EFFECT_DGEN_STORE: "", EFFECT_DGEN_TENANT: "" } })
        assert.strictEqual(result.code, code, result.err)
        assert.match(result.err, expectedError)
        assert.strictEqual(result.out, "")
        assert.notInclude(result.err, "hunter2")
      }))
  }

  it.live(
    "help and shell completions list the commands, and the vacuum and sql commands run",
    () =>
      Effect.gen(function*() {
        const help = yield* spawnCli(["--help"])
        assert.strictEqual(help.code, 0)
        const commands = [
          "tenants",
          "servers",
          "queue",
          "dead-letters",
          "requeue",
          "remove",
          "unlock",
          "kill",
          "cast",
          "timers",
          "jobs",
          "schedules",
          "stats",
          "check",
          "copy",
          "vacuum",
          "sql"
        ]
        for (const command of commands) assert.match(help.out, new RegExp(`^  ${command} | ${command}(,|$)`, "m"))
        const killHelp = yield* run(["servers", "kill", "--help"])
        assert.include(killHelp.out, "--yes")
        for (const shell of ["bash", "zsh", "fish"]) {
          assert.include((yield* run(["--completions", shell])).out, "requeue-all")
        }
        const vacuumed = yield* run(["vacuum", "--store", store, "--json"])
        assert.deepInclude(parseJsonLines(vacuumed)[0], { store })
        assert.include((yield* run(["sql"])).out, "CREATE TABLE")
      })
  )
})

describe("terminal output", () => {
  /** Returns a fake terminal that is `columns` wide, or a fake pipe if `columns` is undefined. */
  const terminal = (columns: number | undefined) => {
    const texts: Array<string> = []
    return {
      texts,
      stream: { isTTY: columns !== undefined, columns, write: (text: string) => texts.push(text) }
    }
  }

  it("a table is truncated to the terminal width but not in a pipe, and control characters are escaped", () => {
    const rows = [{ name: "x".repeat(200), count: 1_234 }, { name: "日本語", count: 5 }]
    const columns = [["NAME", (row: any) => row.name], ["COUNT", (row: any) => row.count]] as const
    assert.deepStrictEqual(formatTable(rows, columns, 30), [
      "NAME                     COUNT",
      `${"x".repeat(22)}…  1,234`,
      `日本語${" ".repeat(23)}5`
    ])
    assert.include(formatTable(rows, columns, undefined)[1], "x".repeat(200))
    assert.strictEqual(escapeLine("a\r\n\t\u001b[31m\u202e\u009b\u200b"), "a\\r\\n\\t\\u001b[31m\\u202e\\u009b\\u200b")
  })

  for (const [answer, isConfirmed] of [["y", true], ["n", false], ["", false]] as const) {
    it.live(
      `jobs remove prompts for confirmation and treats ${JSON.stringify(answer)} as ${isConfirmed ? "yes" : "no"}`,
      () =>
        Effect.gen(function*() {
          const path = ["asked", `${answer}.`]
          const context = yield* Layer.build(Layer.fresh(
            Tenant.layer(path).pipe(Layer.provide(SqliteBackend.layer({ filename })))
          ))
          yield* Effect.provideContext(
            Tenant.transact(Mail.add("a", { to: "x", code: Redacted.make("pin-1234") })),
            context
          )
          const { stream, texts } = terminal(40)
          const input = new PassThrough()
          const prompted = yield* Deferred.make<void>()
          const write = (text: string) => {
            texts.push(text)
            if (text.includes("[y/N]")) Effect.runSync(Deferred.succeed(prompted, undefined))
          }
          const args = ["jobs", "remove", "mail", "a", "--store", store, "--tenant", path.join("/")]
          const result = Effect.exit(runTo(args, { out: stream, err: { ...stream, write }, input }))
          const answering = Effect.andThen(Deferred.await(prompted), Effect.sync(() => input.end(`${answer}\n`)))
          const [exit] = yield* Effect.all([result, answering], { concurrency: "unbounded" })
          assert.strictEqual(exit._tag, isConfirmed ? "Success" : "Failure")
          assert.include(texts.join(""), "Permanently remove the pending job \"a\" of type \"mail\"? [y/N] ")
          const left = yield* Effect.provideContext(Tenant.transact(Mail.counts), context)
          assert.strictEqual(left.pending, isConfirmed ? 0 : 1)
        }).pipe(Effect.scoped, quiet),
      30_000
    )
  }

  it.live("the check command redraws its progress in place only on a terminal", () =>
    Effect.gen(function*() {
      const args = ["tenants", "check", "--store", store, "--tenant", "shop/carts"]
      const pipe = terminal(undefined)
      yield* runTo(args, { out: pipe.stream, err: pipe.stream })
      assert.notInclude(pipe.texts.join(""), "\r")
      const screen = terminal(60)
      yield* runTo(args, { out: screen.stream, err: screen.stream })
      assert.include(screen.texts.join(""), "\r")
      assert.isTrue(screen.texts.join("").endsWith("no problems found\n"))
    }).pipe(quiet))
})
