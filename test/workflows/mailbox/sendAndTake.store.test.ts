/** Tests what a sender is told, and which values a workflow's function gets. */
import { assert } from "@effect/vitest"
import { Effect, Option, Redacted, Schema } from "effect"
import { DgenWorkflow, DurableMailbox, Tenant } from "effect-dgen"
import { Activity, DurableQueue } from "effect/workflow"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { Mailboxes } from "../../../src/internal/workflows/storage/layout.ts"
import { remoteTenant } from "../../support/remoteLink.ts"
import { untilTrue } from "../../support/until.ts"
import { interrupt, result } from "../controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  detailOf,
  finish,
  Flow,
  signal,
  start,
  startFlow,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "../observe.ts"
import {
  type Body,
  countRows,
  defectOf,
  Gate,
  openGate,
  startProcess,
  step,
  UNCACHED,
  workflowSuite
} from "../support.ts"
import { close, Control, Inbox, listedAtEnd, send, take, to, untilEnded, untilTaken } from "./support.ts"

const takeMany = (count: number) => Effect.map(Effect.replicateEffect(take, count), (values) => values.join())

workflowSuite("sending to a mailbox", (test) => {
  withAndWithoutCache(test, "values arrive in order, and each key counts once", (options) =>
    Effect.gen(function*() {
      yield* startFlow(takeMany(12), options)
      assert.deepStrictEqual(yield* send("a a"), ["storedBeforeStart", "duplicate"])
      yield* Effect.andThen(start(), untilTaken(1))
      assert.deepStrictEqual(yield* send("a b"), ["duplicate", "stored"])
      yield* send("c d e f g h i j k l")
      assert.strictEqual(yield* result, "a,b,c,d,e,f,g,h,i,j,k,l")
      assert.deepStrictEqual([yield* send("l m"), yield* listedAtEnd()], [["duplicate", "ended"], []])
    }))

  test(
    "each execution and each mailbox has its own values and keys, and a removal deletes them",
    Effect.gen(function*() {
      yield* startFlow(Effect.map(Effect.all([take, DurableMailbox.take(Control)]), (values) => values.join()))
      const results = [yield* send("x"), yield* send("x", Control), yield* send("x", Inbox, Child)]
      assert.deepStrictEqual([...new Set(results.flat()), yield* result], ["storedBeforeStart", "x,x"])
      const rows = yield* countRows
      yield* Tenant.transact(Effect.all([DgenWorkflow.removeTx(Flow, "1"), DgenWorkflow.removeTx(Child, "1")]))
      assert.isBelow(yield* countRows, rows)
      assert.deepStrictEqual(yield* send("x"), ["storedBeforeStart"])
    })
  )

  test(
    "concurrent sends of one transaction commit with the start, and a failed transaction sends nothing",
    Effect.gen(function*() {
      const sendTx = (value: string) => DurableMailbox.sendTx(Inbox, to(value))
      yield* Effect.flip(Tenant.transact(Effect.andThen(sendTx("lost"), Effect.fail("undone"))))
      const all = [sendTx("x"), DgenWorkflow.startTx(Flow, { n: 1 }), sendTx("y"), sendTx("x")]
      const results = yield* Tenant.transact(Effect.all(all, { concurrency: "unbounded" }))
      yield* startFlow(Effect.map(close, (values) => values.toSorted().join()))
      assert.deepStrictEqual([yield* result, results.filter((each) => each === "duplicate").length], ["x,y", 1])
    })
  )

  test(
    "concurrent senders get one number for each value",
    Effect.gen(function*() {
      yield* startFlow(Effect.andThen(awaitGate, Effect.map(close, (values) => values.toSorted().join(""))))
      yield* Effect.forEach([..."abcdeabcde"], (value) => send(value), { concurrency: "unbounded" })
      assert.strictEqual(yield* finish(), "abcde")
    })
  )

  test(
    "concurrent senders of one process take turns, instead of conflicting again and again",
    Effect.gen(function*() {
      yield* startFlow(Effect.andThen(awaitGate, Effect.map(close, (values) => `${new Set(values).size}`)))
      const { context, link } = yield* remoteTenant
      const sends = Array.from({ length: 30 }, (_, index) => send(`${index % 25}`))
      const results = yield* Effect.provideContext(Effect.all(sends, { concurrency: "unbounded" }), context)
      assert.lengthOf(results.flat().filter((result) => result === "duplicate"), 5)
      // Each commit that is tried has an entry. The first attempts conflict. On a slow machine, the second ones commit alone.
      assert.isBelow(link.roundTrips.length, 3 * sends.length)
      assert.strictEqual(yield* finish(), "25")
    })
  )

  test(
    "a send applies the constructor's defaults before it computes the key",
    Effect.gen(function*() {
      const kind = Schema.String.pipe(Schema.withConstructorDefault(Effect.succeed("note")))
      const Notes = DurableMailbox.make("notes", { payload: { kind }, idempotencyKey: ({ kind }) => kind })
      yield* startFlow(Effect.map(DurableMailbox.take(Notes), ({ kind }) => kind))
      yield* DurableMailbox.send(Notes, to({}))
      assert.deepStrictEqual(
        [yield* DurableMailbox.send(Notes, to({ kind: "note" })), yield* result],
        ["duplicate", "note"]
      )
    })
  )

  for (
    const [limit, counter] of [
      ["10,000 values", { count: 9_999, bytes: 0 }],
      ["16 MB", { count: 0, bytes: 15_999_950 }]
    ] as const
  ) {
    test(
      `a mailbox refuses a value beyond ${limit}, and stores nothing of it`,
      Effect.gen(function*() {
        const path = ["Flow", yield* Flow.executionId({ n: 1 })] as const
        yield* Tenant.transact(
          withAttempt((tx) => Effect.sync(() => Mailboxes.in(tx.prefix, path).set(tx, ["inbox"], counter)))
        )
        assert.deepStrictEqual(yield* send("x"), ["storedBeforeStart"])
        const rows = yield* countRows
        assert.deepStrictEqual([yield* send("y y x"), yield* countRows], [["full", "full", "duplicate"], rows])
      })
    )
  }

  test(
    "a mistake of a sender is a defect that names it, and stores nothing",
    Effect.gen(function*() {
      const Keyless = DurableMailbox.make("keyless", { payload: Schema.String, idempotencyKey: () => "" })
      const Queue = DurableQueue.make({ name: "inbox", payload: Schema.String, idempotencyKey: String })
      const mistakes: ReadonlyArray<readonly [unknown, object, RegExp]> = [
        [Inbox, to(5), /a value of the mailbox "inbox"/],
        [Inbox, { ...to("x"), key: 1 }, /"key" must be a string/],
        [Inbox, { key: "1", value: "x" }, /"workflow" must be a workflow/],
        [Inbox, { ...to("x"), payload: "x" }, /"payload" is not a known option/],
        [Keyless, to("x"), /"idempotencyKey" of the mailbox "keyless" must return a string that is not empty/],
        [Queue, to("x"), /must be the result of DurableMailbox.make/]
      ]
      for (const [mailbox, options, message] of mistakes) {
        assert.match(yield* defectOf(DurableMailbox.send(mailbox as typeof Inbox, options as never)), message)
      }
      assert.strictEqual(yield* countRows, 0)
      assert.throws(() => DurableMailbox.make("x".repeat(201), { payload: {}, idempotencyKey: String }), /1 to 200/)
      assert.throws(() => DurableMailbox.make("x", { payload: {} } as never), /idempotencyKey must be a function/)
    })
  )

  test(
    "a function's send is recorded, so a replay gets the first answer",
    Effect.gen(function*() {
      const body = Effect.gen(function*() {
        const first = yield* Effect.orDie(send("x", Inbox, Child))
        const refused = yield* Effect.andThen(close, Effect.orDie(send("y")))
        return yield* Effect.as(awaitGate, [first, refused].join())
      })
      const { counts } = yield* startFlow(body as Body, UNCACHED)
      yield* Effect.andThen(start(), untilWaiting(Gate.name))
      assert.deepStrictEqual([yield* finish(), counts.runs > 1], ["storedBeforeStart,closed", true])
    })
  )

  test(
    "a send is a step, so one signal cannot serve two sends",
    Effect.gen(function*() {
      const forward = (value: string) => Effect.andThen(awaitGate, Effect.orDie(send(value, Inbox, Child)))
      yield* startProcess(Flow.toLayer(() => Effect.as(Effect.forEach(["x", "y"], forward), "")))
      yield* Effect.andThen(openGate(Flow, 1), start())
      assert.match((yield* untilStatus("stopped")).problem!.message, /"gate" again/)
      assert.deepStrictEqual(yield* send("x y", Inbox, Child), ["duplicate", "storedBeforeStart"])
    })
  )
})

workflowSuite("taking from a mailbox", (test) => {
  withAndWithoutCache(
    test,
    "a take that times out or loses a race consumes nothing",
    (options) =>
      Effect.gen(function*() {
        const body = Effect.gen(function*() {
          const early = Option.getOrElse(yield* Effect.timeoutOption(take, 10), () => "none")
          const winners = Effect.replicateEffect(Effect.raceFirst(take, DurableMailbox.take(Control)), 3)
          return [early, yield* awaitGate, ...yield* winners].join()
        })
        yield* startFlow(body, options)
        yield* Effect.all([start(), untilWaiting(Gate.name), send("c", Control), send("x y")])
        assert.deepStrictEqual([yield* finish(), yield* listedAtEnd()], ["none,open,c,x,y", []])
      })
  )

  withAndWithoutCache(test, "each value goes to one of several fibers", (options) =>
    Effect.gen(function*() {
      const takers = Effect.all([takeMany(2), takeMany(2)], { concurrency: 2 })
      yield* startFlow(Effect.map(takers, (values) => values.join()), options)
      yield* Effect.all([start(), send("a b"), untilTaken(2), send("c d")])
      assert.sameMembers((yield* result).split(","), [..."abcd"])
    }))

  withAndWithoutCache(test, "close returns the rest, and refuses later values", (options) =>
    Effect.gen(function*() {
      const body = Effect.all([take, awaitSignal("close"), close, awaitGate, close])
      yield* startFlow(Effect.map(body, ([first, , rest, , again]) => `${first} ${rest} ${again.length}`), options)
      yield* Effect.all([start(), send("x y z"), signal("close"), untilWaiting(Gate.name)])
      assert.deepStrictEqual(yield* send("y late"), ["duplicate", "closed"])
      assert.deepStrictEqual([yield* finish(), yield* listedAtEnd()], ["x y,z 0", []])
    }))

  test.slow(
    "close returns more values than one page of the inbox has, although they arrive during its run",
    Effect.gen(function*() {
      const values = Array.from({ length: 150 }, (_, n) => `${n}`)
      const sendAll = Tenant.transact(Effect.forEach(values, (value) => DurableMailbox.sendTx(Inbox, to(value))))
      const fill = Activity.make({ name: "fill", execute: Effect.orDie(Effect.asVoid(sendAll)) })
      yield* startProcess(Flow.toLayer(() => Effect.andThen(fill, Effect.map(close, (rest) => rest.join()))))
      assert.strictEqual(yield* result, values.join())
    })
  )

  test(
    "a value that is sent while the mailbox closes is returned or refused",
    Effect.gen(function*() {
      yield* startFlow(Effect.andThen(awaitGate, Effect.map(close, (rest) => rest.join(""))))
      yield* Effect.andThen(start(), untilWaiting(Gate.name))
      const [results] = yield* Effect.all([send("a b c d e f g h"), openGate(Flow, 1)], { concurrency: 2 })
      const stored = [..."abcdefgh"].filter((_, index) => results[index] === "stored")
      assert.deepStrictEqual([yield* result, yield* listedAtEnd()], [stored.join(""), []])
    })
  )

  test(
    "a close whose caller is interrupted meanwhile consumes nothing",
    Effect.gen(function*() {
      yield* startFlow(Effect.as(Effect.raceFirst(close, Effect.yieldNow), ""))
      yield* Effect.andThen(send("x y"), start())
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1 to 2"])
    })
  )

  test(
    "an interrupt overtakes the values that wait, and they are listed",
    Effect.gen(function*() {
      const log: Array<string> = []
      const body = Effect.forever(Effect.flatMap(take, (value) => step(log, value)))
      const first = yield* startFlow(body)
      yield* Effect.all([
        start(),
        send("x"),
        untilWaiting("DurableMailbox/inbox/2"),
        first.stop,
        send("y z"),
        interrupt
      ])
      yield* startFlow(body)
      assert.deepStrictEqual([yield* listedAtEnd(), log], [["inbox 2 to 3"], ["x"]])
    })
  )

  test(
    "a success lists the values that it has not taken, with advice about them, and can be settled at once",
    Effect.gen(function*() {
      yield* Effect.all([send("x y z"), send("c", Control), startFlow(take), start()])
      assert.deepStrictEqual(yield* listedAtEnd(), ["control 1", "inbox 2 to 3"])
      const { advice, isReady } = (yield* detailOf()).unsettled!
      assert.isTrue(isReady)
      assert.match(advice, /listed values/)
      assert.notMatch(advice, /provider|ship/)
    })
  )

  test(
    "a value that arrives during a run which began with the execution is listed",
    Effect.gen(function*() {
      const sendToItself = Activity.make({ name: "send", execute: Effect.orDie(Effect.asVoid(send("x"))) })
      const { run } = yield* startProcess(Flow.toLayer(() => Effect.as(sendToItself, "")))
      yield* run(result)
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
    })
  )

  test(
    "a child that is interrupted before it has run lists its values",
    Effect.gen(function*() {
      yield* send("x y", Inbox, Child)
      yield* startFlow(Effect.as(Effect.timeoutOption(Child.execute({ n: 1 }), 500), ""))
      yield* result
      assert.deepStrictEqual(yield* listedAtEnd(Child), ["inbox 1 to 2"])
    })
  )

  for (const [name, use] of Object.entries<Effect.Effect<unknown, never, any>>({ take, close })) {
    test(
      `${name} in an activity stops the execution, and consumes nothing`,
      Effect.gen(function*() {
        const wrong = yield* startFlow(step([], "wait", use))
        yield* Effect.all([send("x"), start()])
        assert.match((yield* untilStatus("stopped")).problem!.message, /an activity uses the mailbox "inbox"/)
        yield* Effect.andThen(wrong.stop, startFlow(take))
        assert.strictEqual(yield* result, "x")
      })
    )
  }

  test(
    "tools show the counts of each mailbox, a wait for a closed one, and no redacted field",
    Effect.gen(function*() {
      const Cards = DurableMailbox.make("cards", {
        payload: { card: Schema.RedactedFromValue(Schema.String) },
        idempotencyKey: ({ card }) => Redacted.value(card)
      })
      const log: Array<string> = []
      const body = Effect.all([take, awaitGate, close, step(log, "closed"), take])
      yield* startFlow(Effect.as(body, ""))
      yield* Effect.all([send("x y"), DurableMailbox.send(Cards, to({ card: Redacted.make("card-4242") })), start()])
      const open = yield* untilWaiting(Gate.name)
      assert.deepStrictEqual(
        [open.problem, ...open.mailboxes],
        [
          undefined,
          { name: "cards", sent: 1, taken: 0, isClosed: false },
          { name: "inbox", sent: 2, taken: 1, isClosed: false }
        ]
      )
      assert.notInclude(JSON.stringify(open), "card-4242")
      yield* Effect.andThen(openGate(Flow, 1), untilTrue(() => log.length > 0))
      const { mailboxes, problem } = yield* untilWaiting("DurableMailbox/inbox/3")
      assert.deepStrictEqual(mailboxes[1], { name: "inbox", sent: 2, taken: 2, isClosed: true })
      assert.strictEqual(problem?.kind, "closedMailbox")
      assert.isUndefined((yield* Effect.andThen(interrupt, untilEnded())).problem)
    })
  )
})
