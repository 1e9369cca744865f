/**
 * Workload for idempotency keys and durable actions. Two senders send each message concurrently with the same key, and
 * retry until they get a final result. The first copy can be handled inline, from the queue or under the lock. It can
 * also get a deferred reply, crash, or find that its server has terminated.
 *
 * Each effect is counted in the store in the commit that applies it. A reply names the message that took effect.
 */
import { Effect, Exit, Fiber, Layer, Option, Random, Schedule, Schema } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { Outboxes, WaitingCount } from "../../../src/internal/server/features/outbox/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const options = {
  state: Schema.Struct({ paid: Schema.Int, waiting: Schema.Array(DgenServer.From) }),
  messages: {
    Pay: DgenServer.call({ payload: Schema.String, success: Schema.String }),
    Note: DgenServer.cast({ payload: Schema.String }),
    Work: DgenServer.call({ payload: Schema.String, success: Schema.String, locks: true }),
    Later: DgenServer.call({ payload: Schema.String, success: Schema.String }),
    SendReplies: DgenServer.cast(),
    /** Always crashes. */
    Poison: DgenServer.call({ payload: Schema.String, success: Schema.String }),
    Terminate: DgenServer.cast({ payload: Schema.String })
  },
  actions: {
    Applied: DgenServer.durable({
      payload: { account: Schema.Int, number: Schema.Int },
      retry: Schedule.spaced("100 millis"),
      leaseTimeout: "2 seconds"
    })
  }
} as const

class Account extends DgenServer.Service<Account>()("Account", options) {}
class HostedAccount extends DgenServer.Service<HostedAccount>()("Account", { ...options, hosted: true }) {}

type State = typeof options.state.Type

const ACCOUNT_COUNT = 3

/** Index of the account that never terminates. */
const PERMANENT_ACCOUNT = 0

const makeTuid = (account: number) => ["account", account]

const tenant = Tenant.layer(["accounts"])

export interface Observations {
  readonly replies: Map<string, Set<string>>
  /** Idempotency keys of acknowledged casts. */
  readonly acknowledged: Set<string>
  /** For each idempotency key, the first message whose locked handler has run. No other message may follow it. */
  readonly lockedBy: Map<string, string>
  readonly runs: Array<Check.DurableRun>
  /** Durable actions that have succeeded at least once. */
  readonly done: Set<string>
  readonly problems: Set<string>
}

export const makeObservations = (): Observations => ({
  replies: new Map(),
  acknowledged: new Set(),
  lockedBy: new Map(),
  runs: [],
  done: new Set(),
  problems: new Set()
})

const decodeInt32 = (bytes: Uint8Array | undefined): number =>
  bytes === undefined ? 0 : new DataView(bytes.buffer, bytes.byteOffset).getInt32(0, true)

const encodeInt32 = (number: number): Uint8Array => {
  const bytes = new Uint8Array(4)
  new DataView(bytes.buffer).setInt32(0, number, true)
  return bytes
}

/** Counts an effect of an idempotency key. Returns a durable action with the server's next sequence number. */
const recordEffect = (definition: typeof Account, key: string, tuid: ReadonlyArray<unknown>) =>
  Effect.gen(function*() {
    const account = tuid[1] as number
    yield* Transaction.add(["effect", key], 1)
    const number = decodeInt32(yield* Transaction.get(["requested", account])) + 1
    yield* Transaction.set(["requested", account], encodeInt32(number))
    return [definition.action("Applied", { account, number })]
  })

const paid = (state: State): State => ({ ...state, paid: state.paid + 1 })

const makeHandlers = (definition: typeof Account): any => ({
  Pay: (key: string, state: State, { id, tuid }: DgenServer.HandlerContext) =>
    Effect.map(
      recordEffect(definition, key, tuid),
      (actions) => DgenServer.reply(`${key} by ${id}`, paid(state), actions)
    ),
  Note: (key: string, state: State, { tuid }: DgenServer.HandlerContext) =>
    Effect.map(recordEffect(definition, key, tuid), (actions) => DgenServer.noReply(paid(state), actions)),
  Work: (_: string, state: State) => DgenServer.lock(state),
  Later: (_: string, state: State, { from }: DgenServer.HandlerContext) =>
    DgenServer.noReply({ ...state, waiting: [...state.waiting, from!] }),
  SendReplies: (_: void, state: State, { tuid }: DgenServer.HandlerContext) =>
    Effect.gen(function*() {
      const actions = []
      for (const from of state.waiting) {
        actions.push(...yield* recordEffect(definition, from.idempotencyKey!, tuid))
        yield* definition.replyTo(from, Exit.succeed(`${from.idempotencyKey} by ${from.messageId}`))
      }
      return DgenServer.noReply({ paid: state.paid + state.waiting.length, waiting: [] }, actions)
    }),
  Poison: (key: string) => Effect.die(new Error(`${key} cannot be handled`)),
  Terminate: (key: string, _: State, { tuid }: DgenServer.HandlerContext) =>
    Effect.map(recordEffect(definition, key, tuid), (actions) => DgenServer.noReply(DgenServer.terminate, actions))
})

const makeSideEffectHandlers = (definition: typeof Account, observed: Observations): Layer.Layer<any> =>
  Layer.merge(
    definition.layerActions({
      Applied: Effect.fnUntraced(function*({ number, account }, { id, tuid }) {
        if (tuid[1] !== account) {
          observed.problems.add(`an action of account ${account} was run with tuid ${tuid.join()}`)
        }
        if (number > 1 && !observed.done.has(`${account} ${number - 1}`)) {
          observed.problems.add(
            `action ${number} of account ${account} started before the previous action had finished`
          )
        }
        observed.runs.push({ server: `account ${account}`, number, id })
        // Take long enough for other actions to queue up behind this one.
        yield* Effect.sleep((yield* Random.next) * 5_000)
        if ((yield* Random.next) < 0.2) return yield* Effect.fail("injected failure")
        observed.done.add(`${account} ${number}`)
      })
    }),
    definition.layerLocked({
      Work: Effect.fnUntraced(function*(key, _state, { id, tuid }) {
        if (!observed.lockedBy.has(key)) observed.lockedBy.set(key, id)
        if (observed.lockedBy.get(key) !== id) {
          observed.problems.add(`two messages took the lock for ${key}`)
        }
        yield* Effect.sleep((yield* Random.next) * 2_000)
        return DgenServer.update((fresh: State) =>
          Effect.map(
            recordEffect(definition, key, tuid),
            (actions) => DgenServer.reply(`${key} by ${id}`, paid(fresh), actions)
          )
        )
      }) as any
    })
  ) as Layer.Layer<any>

const running = { lockTimeout: "5 seconds", deadLetterThreshold: 3, restart: Schedule.spaced("100 millis") } as const
const init = Effect.succeed({ paid: 0, waiting: [] })

/** Runs a host, or starts all servers, until the process ends. */
export const serve = (observed: Observations, isHosted: boolean, options: { readonly consumeK: number }) =>
  isHosted
    ? Layer.build(Layer.fresh(
      HostedAccount.layerHost(HostedAccount.behaviour({ init, handlers: makeHandlers(HostedAccount as any) }), {
        ...running,
        ...options
      }).pipe(Layer.provide(makeSideEffectHandlers(HostedAccount as any, observed)))
    )).pipe(Effect.andThen(Effect.never), Effect.scoped, Effect.retry(retryOnBackendError), Effect.provide(tenant))
    : Effect.forEach(
      Array.from({ length: ACCOUNT_COUNT }, (_, account) => account),
      (account) =>
        Account.start(Account.behaviour({ init, handlers: makeHandlers(Account) }), {
          ...running,
          ...options,
          tuid: makeTuid(account)
        })
    )
      .pipe(
        Effect.andThen(Effect.never),
        Effect.scoped,
        Effect.retry(retryOnBackendError),
        Effect.provide(makeSideEffectHandlers(Account, observed)),
        Effect.provide(tenant)
      )

const makeClient = (isHosted: boolean, account: number) =>
  (isHosted
    ? HostedAccount.client({ tuid: makeTuid(account) })
    : Account.client({ tuid: makeTuid(account) })) as ReturnType<
      typeof Account.client
    >

const kinds = ["Pay", "Work", "Note", "Later", "Poison", "Terminate"] as const

/** Returns whether an error is final, so that the call is not retried. */
const isFinal = (tag: string): boolean => ["DeadLettered", "IdempotencyKeyReused"].includes(tag)

/** Maximum number of retries per message. The retries outlast the simulated faults. */
const MAX_RETRIES = 40

/** Runs a sender that retries each message until it gets a final result. */
export const send = (observed: Observations, isHosted: boolean, count: number) =>
  Effect.gen(function*() {
    for (let i = 0; i < count; i++) {
      const account = i % ACCOUNT_COUNT
      const kind = kinds[i % kinds.length]!
      const key = `${kind}-${i}`
      // Only hosted servers terminate, because terminating a started server would also end its handle.
      if (kind === "Terminate" && (!isHosted || account === PERMANENT_ACCOUNT)) continue
      const client = yield* makeClient(isHosted, account)
      const settled = yield* Effect.repeat(sendOnce(observed, client, kind, key), {
        until: (hasResult) => hasResult,
        times: MAX_RETRIES
      })
      if (!settled) observed.problems.add(`${key} was sent ${MAX_RETRIES} times without a final result`)
      yield* Effect.sleep((yield* Random.next) * 1_000)
    }
  }).pipe(Effect.provide(tenant))

const sendOnce = (
  observed: Observations,
  client: Effect.Success<ReturnType<typeof makeClient>>,
  kind: typeof kinds[number],
  key: string
) =>
  Effect.gen(function*() {
    if (kind === "Note" || kind === "Terminate") {
      const exit = yield* Effect.exit(client.cast(kind, key, { idempotencyKey: key }))
      if (Exit.isSuccess(exit)) observed.acknowledged.add(key)
      else yield* Effect.sleep("1 second")
      return Exit.isSuccess(exit)
    }
    // Some calls time out early, and some outlast a process freeze.
    const timeout = 500 + (yield* Random.next) ** 2 * 90_000
    const calling = yield* Effect.forkChild(Effect.exit(client.call(kind, key, { idempotencyKey: key, timeout })))
    // A separate message triggers the deferred reply.
    if (kind === "Later") yield* Effect.ignore(Effect.delay(client.cast("SendReplies"), "100 millis"))
    const exit = yield* Fiber.join(calling)
    if (Exit.isSuccess(exit)) {
      observed.replies.set(key, (observed.replies.get(key) ?? new Set()).add(exit.value))
      return true
    }
    const error = Option.getOrUndefined(Exit.findErrorOption(exit))
    if (error !== undefined && error._tag === "IdempotencyKeyReused") {
      observed.problems.add(`${key} was rejected with IdempotencyKeyReused`)
    }
    yield* Effect.sleep("100 millis")
    return error !== undefined && isFinal(error._tag)
  })

const SETTLING_MILLIS = 5 * 60_000

/** Stops the faults, lets the remaining work finish, and returns the final contents of the store. */
export const settle = (world: World, observed: Observations, isHosted: boolean) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* world.spawn("last server", serve(observed, isHosted, { consumeK: 3 }))
    return yield* Effect.gen(function*() {
      const definition = isHosted ? HostedAccount as unknown as typeof Account : Account
      // Send all outstanding deferred replies.
      for (let account = 0; account < ACCOUNT_COUNT; account++) {
        yield* (yield* makeClient(isHosted, account)).cast("SendReplies")
      }
      const counts = Tenant.transact(Admin.durableActions.counts(definition))
      for (let waited = 0; waited < SETTLING_MILLIS; waited += 5_000) {
        yield* Effect.sleep("5 seconds")
        const { pending, running } = yield* counts
        let waits = pending + running
        for (let account = 0; account < ACCOUNT_COUNT; account++) {
          waits += yield* (yield* makeClient(isHosted, account)).queueLength
        }
        if (waits === 0 && waited > 30_000) break
      }
      const read = (kind: string) => Tenant.transact(Transaction.getRange([kind]))
      const [effects, requested] = yield* Effect.all([read("effect"), read("requested")])
      const storedResults: Array<readonly [key: string, reply: string]> = []
      for (const key of observed.replies.keys()) {
        const i = Number(key.split("-")[1])
        const result = yield* (yield* makeClient(isHosted, i % ACCOUNT_COUNT)).result(key)
        storedResults.push([
          key,
          result._tag === "Done" && Exit.isSuccess(result.exit) ? String(result.exit.value) : result._tag
        ])
      }
      const { prefix } = yield* CurrentTenant
      const outboxKeys = Outboxes.at(prefix, ["Account"])
      const outboxRows = yield* Tenant.transact(
        Effect.flatMap(
          CurrentAttempt,
          (tx) => tx.getRange(outboxKeys.prefix, WaitingCount.prefixOf(outboxKeys), { snapshot: true })
        )
      )
      return {
        counts: yield* counts,
        effects: effects.flatMap(({ key, value }) =>
          Array.from({ length: decodeInt32(value) }, () => key[1] as string)
        ),
        requested: new Map(requested.map(({ key, value }) => [`account ${key[1]}`, decodeInt32(value)])),
        storedResults,
        left: outboxRows.length
      }
    }).pipe(Effect.provide(tenant))
  })

/** Returns the violated invariants. */
export const check = (
  observed: Observations,
  final: Effect.Success<ReturnType<typeof settle>>
): ReadonlyArray<string> => {
  const effects = new Set(final.effects)
  const problems = [
    ...observed.problems,
    ...Check.idempotency({ replies: observed.replies, effects: final.effects }),
    ...Check.durableActions(observed.runs, final.requested)
  ]
  for (const key of observed.acknowledged) {
    if (!effects.has(key)) problems.push(`${key} was acknowledged but had no effect`)
  }
  for (const key of effects) {
    if (key.startsWith("Poison")) problems.push(`${key} took effect although its handler always crashes`)
  }
  for (const [key, reply] of final.storedResults) {
    if (!observed.replies.get(key)!.has(reply)) {
      problems.push(`the stored result of ${key} is ${reply}, which no caller received`)
    }
  }
  const { dead, pending, running } = final.counts
  if (pending + running + dead > 0) problems.push(`durable actions are left over: ${JSON.stringify(final.counts)}`)
  if (final.left > 0) problems.push(`${final.left} outbox rows are left over`)
  return problems
}
