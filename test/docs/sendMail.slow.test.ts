/** Runs the recipe "Send a mail" of docs/how-to/job-recipes.md with nodemailer, against a real SMTP server with faults. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Clock, ConfigProvider, DateTime, Effect, Exit, Fiber, Layer, Logger } from "effect"
import { type Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { generateKeyPairSync } from "node:crypto"
import * as fs from "node:fs"
import * as path from "node:path"
import * as tls from "node:tls"
import { inspect } from "node:util"
import type { SMTPServerOptions } from "smtp-server"
import { runIfInstalled } from "../support/installed.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { until, untilTrue } from "../support/until.ts"
import { programSource } from "./programs.ts"
import { load } from "./scenario.ts"
import { type Fault, makeSmtpServer, PASSWORD } from "./smtpServer.ts"

const { transact } = Tenant

interface Recipe {
  readonly Mails: Jobs.JobType<unknown>
  readonly MailWorker: Layer.Layer<never, unknown, Tenant.Tenant>
}

const CODE = programSource("sendMail")
const recipe: Recipe = await load("Mails, MailWorker", CODE)

const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 1_024 })
const dkim = {
  domainName: "example.org",
  keySelector: "test",
  privateKey: privateKey.export({ type: "pkcs8", format: "pem" })
}
const withDkim: Recipe = await load(
  "Mails, MailWorker",
  CODE.replace("...data.mail,", `...data.mail, dkim: ${JSON.stringify(dkim)},`)
)

const test = (title: string, body: () => Effect.gen.Return<void, unknown, any>) =>
  it.effect(title, () => {
    const program = Effect.scoped(Effect.gen(body)) as Effect.Effect<void, unknown, Tenant.Tenant>
    return Effect.provide(program, Layer.merge(DgenTest.layer(), Logger.layer([])))
  })

const workerOf = ({ MailWorker }: Recipe, url: string | undefined) =>
  Layer.provide(
    Layer.fresh(MailWorker),
    ConfigProvider.layer(ConfigProvider.fromEnv({ env: url === undefined ? {} : { SMTP_URL: url } }))
  )

const MAIL = { to: "ada@example.org", subject: "Welcome", text: "Hello, Ada" }

interface Setup {
  readonly fault?: Fault
  readonly code?: Recipe
  readonly to?: string
  readonly isDown?: boolean
  readonly password?: string
  readonly toUrl?: (address: string) => string
  readonly options?: SMTPServerOptions
}

/** Starts a server and a worker, and adds one mail. The test's clock stands still while a send is in progress. */
const start = Effect.fnUntraced(function*(setup: Setup = {}) {
  const { code = recipe, to = MAIL.to, toUrl = (address) => `smtp://${address}` } = setup
  const server = yield* makeSmtpServer(setup.options)
  server.fault = setup.fault
  server.password = setup.password ?? PASSWORD
  if (!setup.isDown) yield* server.listen
  const Worker = workerOf(code, toUrl(server.address))
  const worker = yield* Effect.forkScoped(Layer.launch(Worker))
  // A shutdown waits for a running send, so the clock must advance.
  const stopWorker = Effect.all([Fiber.interrupt(worker), TestClock.adjust("1 minute")], { concurrency: 2 })
  yield* Effect.addFinalizer(() => stopWorker)
  yield* transact(code.Mails.add(1, { mail: { ...MAIL, to } }))

  const readJob = Effect.gen(function*() {
    const { items } = yield* transact(code.Mails.list())
    const job = items[0]!
    const waitMillis = DateTime.toEpochMillis(job.scheduledAt) - (yield* Clock.currentTimeMillis)
    const hasEnded = job.state === "finished" || job.state === "dead"
    return { state: job.state, error: job.error, waitMillis, isIdle: hasEnded || waitMillis > 0 }
  })

  /** Lets the next attempt start and end, and returns the job. A frozen server makes that attempt time out. */
  const attempt = Effect.gen(function*() {
    const { waitMillis } = yield* readJob
    const held = server.heldAnswers.length
    if (waitMillis > 0) yield* TestClock.adjust(waitMillis)
    const job = yield* until(readJob, ({ isIdle }) => isIdle || server.heldAnswers.length > held)
    if (job.isIdle) return job
    yield* TestClock.adjust("2 minutes")
    assert.notStrictEqual((yield* readJob).state, "running", "the send has not timed out")
    return yield* readJob
  })
  const statesAfter = (attempts: number) => Effect.replicateEffect(Effect.map(attempt, ({ state }) => state), attempts)
  return { server, attempt, statesAfter, stopWorker, Worker }
})

const FOUR_RETRIES = ["pending", "pending", "pending", "pending"]
const THREE_SENDS = ["pending", "pending", "dead"]

const describeFault = ({ at, does }: Fault) => `${typeof does === "number" ? `answers ${does}` : does} at the ${at}`

describe("a mail that the server cannot have", () => {
  const faults: ReadonlyArray<Fault> = [
    { at: "recipient", does: "freezes" },
    { at: "recipient", does: "hangs up" },
    { at: "login", does: 454 },
    { at: "sender", does: 550 },
    { at: "recipient", does: 450 },
    { at: "text", does: 451 }
  ]
  for (const fault of faults) {
    test(`is retried while the server ${describeFault(fault)}, and then arrives once`, function*() {
      const { server, statesAfter } = yield* start({ fault })
      assert.deepStrictEqual(yield* statesAfter(4), FOUR_RETRIES)
      server.fault = undefined
      assert.deepStrictEqual(yield* statesAfter(1), ["finished"])
      assert.lengthOf(server.mails, 1)
      assert.include(server.mails[0]!.source, MAIL.text)
    })
  }

  test("is retried while the password is wrong, which its error does not show", function*() {
    const { attempt, server, statesAfter } = yield* start({ password: "another" })
    assert.deepStrictEqual(yield* statesAfter(4), FOUR_RETRIES)
    const { error } = yield* attempt
    assert.include(error, "535")
    assert.notInclude(error, PASSWORD)
    server.password = PASSWORD
    assert.deepStrictEqual([yield* statesAfter(1), server.mails.length], [["finished"], 1])
  })

  test("outlasts an outage of 30 attempts", function*() {
    const { server, statesAfter } = yield* start({ isDown: true })
    assert.deepStrictEqual(new Set(yield* statesAfter(30)), new Set(["pending"]))
    yield* server.listen
    assert.deepStrictEqual([yield* statesAfter(1), server.mails.length], [["finished"], 1])
  })

  test("does not leave after its timeout, when the frozen server wakes up", function*() {
    const { attempt, server } = yield* start({ fault: { at: "recipient", does: "freezes" } })
    yield* attempt
    server.heldAnswers[0]!()
    yield* untilTrue(() => server.countConnections() === 0)
    assert.isEmpty(server.mails)
  })
})

describe("a mail that no retry can deliver", () => {
  for (const fault of [{ at: "recipient", does: 550 }, { at: "text", does: 554 }] as const) {
    test(`is dead at once if the server ${describeFault(fault)}`, function*() {
      const { error, state } = yield* (yield* start({ fault })).attempt
      assert.strictEqual(state, "dead")
      assert.include(error, `${fault.does}`)
    })
  }

  for (const to of ["", "Ada Lovelace", "ada@"]) {
    test(`is dead at once if its address is "${to}"`, function*() {
      const { server, statesAfter } = yield* start({ to })
      assert.deepStrictEqual([yield* statesAfter(1), server.mails], [["dead"], []])
    })
  }
})

describe("a mail that has left without an answer", () => {
  const messageIdOf = ({ source }: { readonly source: string }) => /^Message-ID: (.+)/im.exec(source)![1]

  for (const does of ["freezes", "hangs up"] as const) {
    test(`is sent three times with one Message-ID if the server ${does}, and three more after a requeue`, function*() {
      const { server, statesAfter } = yield* start({ fault: { at: "text", does } })
      assert.deepStrictEqual([yield* statesAfter(3), server.mails.length], [THREE_SENDS, 3])
      yield* transact(recipe.Mails.requeue(1))
      assert.deepStrictEqual([yield* statesAfter(3), server.mails.length], [THREE_SENDS, 6])
      assert.strictEqual(new Set(server.mails.map(messageIdOf)).size, 1)
    })
  }

  test("waits for a minute, and keeps its count through other failures", function*() {
    const { attempt, server, statesAfter } = yield* start({ fault: { at: "text", does: "hangs up" } })
    assert.isAtLeast((yield* attempt).waitMillis, 60_000)
    server.fault = { at: "recipient", does: 450 }
    assert.deepStrictEqual(yield* statesAfter(4), FOUR_RETRIES)
    server.fault = { at: "text", does: "hangs up" }
    assert.deepStrictEqual([yield* statesAfter(2), server.mails.length], [["pending", "dead"], 3])
  })

  test("gets a copy if a deploy interrupts the send", function*() {
    const { server, stopWorker, Worker } = yield* start({ fault: { at: "text", does: "freezes" } })
    yield* untilTrue(() => server.mails.length === 1)
    yield* stopWorker
    server.fault = undefined
    yield* Layer.build(Worker)
    yield* until(transact(recipe.Mails.getState(1)), (state) => state === "finished")
    assert.lengthOf(server.mails, 2)
  })
})

describe("with DKIM", () => {
  test("a connection that breaks after the login counts towards the three sends", function*() {
    const { server, statesAfter } = yield* start({ code: withDkim, fault: { at: "sender", does: "hangs up" } })
    assert.deepStrictEqual([yield* statesAfter(3), server.mails], [THREE_SENDS, []])
  })

  for (const fault of [{ at: "login", does: "hangs up" }, { at: "recipient", does: 450 }] as const) {
    test(`a mail is retried while the server ${describeFault(fault)}, and then arrives signed`, function*() {
      const { server, statesAfter } = yield* start({ code: withDkim, fault })
      assert.deepStrictEqual(yield* statesAfter(4), FOUR_RETRIES)
      server.fault = undefined
      assert.deepStrictEqual(yield* statesAfter(1), ["finished"])
      assert.match(server.mails[0]!.source, /^DKIM-Signature:/)
    })
  }
})

const folder = temporaryFolder()
const [certificateFile, keyFile] = [path.join(folder, "server.crt"), path.join(folder, "server.key")]
const hasOpenSsl = runIfInstalled("openssl", [
  ..."req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    .split(" "),
  "-out",
  certificateFile,
  "-keyout",
  keyFile
])

const withStartTls = (address: string) => `smtp://${address}?requireTLS=true`

for (
  const [name, secure, toUrl] of [
    ["TLS", true, (address: string) => `smtps://${address}`],
    ["STARTTLS", false, withStartTls]
  ] as const
) {
  describe.runIf(hasOpenSsl)(`over ${name}`, () => {
    const readCertificate = () => fs.readFileSync(certificateFile, "utf8")
    const startSecure = (setup?: Setup) =>
      start({ ...setup, toUrl, options: { secure, cert: readCertificate(), key: fs.readFileSync(keyFile) } })

    /** The certificate is self-signed, so it is its own CA. */
    const trustCertificate = Effect.gen(function*() {
      const before = tls.getCACertificates()
      yield* Effect.addFinalizer(() => Effect.sync(() => tls.setDefaultCACertificates(before)))
      tls.setDefaultCACertificates([readCertificate()])
    })

    test("a mail waits until the certificate is trusted, and then arrives encrypted", function*() {
      const { server, statesAfter } = yield* startSecure()
      assert.deepStrictEqual([yield* statesAfter(4), server.logins], [FOUR_RETRIES, 0])
      yield* trustCertificate
      assert.deepStrictEqual(yield* statesAfter(1), ["finished"])
      assert.deepStrictEqual(server.mails.map(({ isEncrypted }) => isEncrypted), [true])
    })

    for (const does of ["freezes", "hangs up"] as const) {
      test(`a server that ${does} counts towards the three sends only after the last byte`, function*() {
        yield* trustCertificate
        const { server, statesAfter } = yield* startSecure({ fault: { at: "recipient", does } })
        assert.deepStrictEqual(yield* statesAfter(4), FOUR_RETRIES)
        server.fault = { at: "text", does }
        assert.deepStrictEqual([yield* statesAfter(3), server.mails.length], [THREE_SENDS, 3])
      })
    }
  })
}

describe("SMTP_URL", () => {
  test("with requireTLS, a server without STARTTLS does not get the password", function*() {
    const { server, statesAfter } = yield* start({ toUrl: withStartTls })
    assert.deepStrictEqual([yield* statesAfter(4), server.logins], [FOUR_RETRIES, 0])
  })

  const login = `shop:${PASSWORD}`
  for (const url of [undefined, "", "smtp://", `${login}@host`, `https://${login}@host`, `smtp://${login}/x@host`]) {
    test(`the layer fails if the variable is ${inspect(url)}, and its error shows no password`, function*() {
      const exit = yield* Effect.exit(Layer.build(workerOf(recipe, url)))
      assert(Exit.isFailure(exit))
      assert.include(Cause.pretty(exit.cause), "SMTP_URL")
      assert.notInclude(Cause.pretty(exit.cause) + inspect(exit, { depth: 20 }), PASSWORD)
    })
  }
})
