/** An error for a value that cannot be stored, or for a cron expression, names the field at fault. */
import { Effect, Layer, Redacted, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { Workflow } from "effect/workflow"
import { expect, it, onTestFinished } from "vitest"

const fields = { meta: Schema.Unknown }
const secretFields = { ...fields, token: Schema.Redacted(Schema.Unknown) }

const Loose = Jobs.make("loose", { data: Schema.Json })
const Declared = Jobs.make("declared", { data: Schema.Struct(fields) })
const Secret = Jobs.make("secret", { data: Schema.Struct(secretFields) })
const Plain = Workflow.make("Plain", { payload: fields, idempotencyKey: () => "a" })
const Private = Workflow.make("Private", { payload: secretFields, idempotencyKey: () => "a" })

class Box extends DgenServer.Service<Box>()("Box", {
  hosted: true,
  state: Schema.Unknown,
  messages: {
    Put: DgenServer.cast({ payload: fields }),
    Act: DgenServer.call({ transactional: true }),
    Keep: DgenServer.call({ transactional: true })
  },
  actions: { Send: DgenServer.durable({ payload: fields }) }
}) {}

const start = async (meta?: unknown) => {
  const behaviour = Box.behaviour({
    init: Effect.succeed(null),
    handlers: {
      Put: (_, state) => DgenServer.noReply(state),
      Act: (_, state) => DgenServer.reply(undefined, state, [Box.action("Send", { meta })]),
      Keep: () => DgenServer.reply(undefined, { meta })
    }
  })
  const dgen = await DgenPromise.make(Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer()))
  onTestFinished(dgen.dispose)
  const callTx = (tag: "Act" | "Keep") => dgen.transact(behaviour.callTx(tag, undefined, { tuid: ["a"] }))
  return { dgen, box: dgen.client(Box, { tuid: ["a"] }), callTx }
}

const messageOf = (promise: Promise<unknown>): Promise<string> =>
  promise.then(() => expect.unreachable(), (error) => error.message)

const circular: Record<string, unknown> = {}
circular.self = circular

it.each([
  ["an instance of Date", new Date(0), ""],
  ["an instance of Map", new Map(), ""],
  ["an instance of Buffer", Buffer.from("a"), ""],
  ["an instance of Invoice", new class Invoice {}(), ""],
  ["undefined", undefined, ""],
  ["NaN", NaN, ""],
  ["a bigint", 1n, ""],
  ["a function", () => 1, ""],
  ["a circular reference", circular, ".self"]
])("the error for %s inside an untyped value has its whole path", async (kind, value, suffix) => {
  const meta = { fine: [1], items: [{ id: 1 }, { id: 2, at: value }] }
  const token = Redacted.make("hunter2")
  const { box, callTx, dgen } = await start(meta)
  const messages = await Promise.all([
    dgen.jobs(Loose).add(1, { meta } as never),
    dgen.jobs(Declared).add(1, { meta }),
    dgen.jobs(Secret).add(1, { meta, token }),
    dgen.workflow(Plain).start({ meta }),
    dgen.workflow(Private).start({ meta, token }),
    box.cast("Put", { meta }),
    callTx("Act"),
    callTx("Keep")
  ].map(messageOf))
  for (const message of messages) {
    expect(message).toContain(`meta.items.1.at${suffix}`)
    expect(message).toContain(`got ${kind}`)
  }
})

it("the error for a value inside a secret names no key of the secret", async () => {
  const { dgen } = await start()
  const data = { meta: 1, token: Redacted.make({ hunter2: new Date(0) }) }
  for (const message of [dgen.jobs(Secret).add(1, data), dgen.workflow(Private).start(data)].map(messageOf)) {
    expect(await message).toContain("token")
    expect(await message).not.toContain("hunter2")
  }
})

it.each([
  ["0 9 L * *", /day of the month .* "L"\. "L", "W" and "#" are not supported/],
  ["0 0 9 15W * *", /day of the month .* "15W"\. "L", "W"/],
  ["0 9 * * 5L", /day of the week .* "5L"\. "L", "W"/],
  ["0 9 * JUL MON#2", /day of the week .* "MON#2"\. "L", "W"/],
  ["0 9 ? * MON", /day of the month .* write "\*"/],
  ["0 12 * * ? *", /the seconds come first .* there is no year, and Sunday is 0/],
  ["0 0 12 * * ? 2030", /six with seconds first and no year/],
  ["0 9 * * FRI-MON", /day of the week .* "FRI-MON".* ascending ranges/],
  ["H/15 * * * *", /minute .* "H" is not supported/],
  ["60 * * * * *", /second .* "60"\. Use "\*" or 0 to 59/],
  ["*/60 * * * *", /minute .* "\*\/60"/],
  ["0 22-2 * * *", /hour .* "22-2".* ascending ranges/],
  ["0 9 * JUL-JAN *", /the month .* "JUL-JAN"\. Use "\*" or 1 to 12/],
  ["9 * * *", /five fields, or six with seconds first.* not "9 \* \* \*"/],
  ["@weekdays", /@daily.* not "@weekdays"/]
])("a schedule and a timer say what is wrong in the cron expression %s", async (cron, expected) => {
  const { box, dgen } = await start()
  expect(await messageOf(dgen.run(Effect.provide(Effect.void, Loose.layerCron("c", { cron, data: 1 }))))).toMatch(
    expected
  )
  expect(await messageOf(box.castLater("Put", { meta: 1 }, { cron }))).toMatch(expected)
})
