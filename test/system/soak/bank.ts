/**
 * The second soak workload, which covers messages between servers and admin operations. Money moves between accounts
 * with `castTx`, and tickets get deferred replies with `replyTo`. Fragile messages crash (also under the lock), are
 * dead-lettered and are requeued. One server is killed repeatedly.
 */
import { Cause, Effect, Exit, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"

export const ACCOUNTS = [0, 1, 2]

const INITIAL_BALANCE = 1_000

export const makeTuid = (account: number) => ["account", account]

export const VICTIM = ["victim"]

const State = Schema.Struct({
  balance: Schema.Int,
  tickets: Schema.Int,
  waiting: Schema.Array(DgenServer.From),
  isBroken: Schema.Boolean,
  applied: Schema.Array(Schema.String)
})
export type State = typeof State.Type

export class Account extends DgenServer.Service<Account>()("Account", {
  state: State,
  messages: {
    Move: DgenServer.cast({ payload: { to: Schema.Int, amount: Schema.Int } }),
    Receive: DgenServer.cast({ payload: { amount: Schema.Int } }),
    /** Gets a deferred reply with a unique number when the next `Next` is handled. */
    Ticket: DgenServer.call({ success: Schema.Int }),
    Next: DgenServer.cast(),
    /** Crashes while the account is broken. */
    Fragile: DgenServer.cast({ payload: Schema.String }),
    /** Like `Fragile`, but under the lock. It is a call, so it can also run inline. */
    FragileLocked: DgenServer.call({ payload: Schema.String, locks: true }),
    Break: DgenServer.cast(),
    Repair: DgenServer.cast()
  }
}) {}

const behaviour = Account.behaviour({
  init: Effect.succeed({ balance: INITIAL_BALANCE, tickets: 0, waiting: [], isBroken: false, applied: [] }),
  handlers: {
    Move: ({ amount, to }, state) =>
      Effect.as(
        Account.castTx("Receive", { amount }, { tuid: makeTuid(to) }),
        DgenServer.noReply({ ...state, balance: state.balance - amount })
      ),
    Receive: ({ amount }, state) => DgenServer.noReply({ ...state, balance: state.balance + amount }),
    Ticket: (_, state, { from }) => DgenServer.noReply({ ...state, waiting: [...state.waiting, from!] }),
    Next: Effect.fnUntraced(function*(_, state) {
      let tickets = state.tickets
      for (const from of state.waiting) yield* Account.replyTo(from, Exit.succeed(tickets++))
      return DgenServer.noReply({ ...state, waiting: [], tickets })
    }),
    Fragile: (id, state) =>
      state.isBroken
        ? Effect.die(new Error("the account is broken"))
        : DgenServer.noReply({ ...state, applied: [...state.applied, id] }),
    FragileLocked: (_, state) => DgenServer.lock(state),
    Break: (_, state) => DgenServer.noReply({ ...state, isBroken: true }),
    Repair: (_, state) => DgenServer.noReply({ ...state, isBroken: false })
  }
})

const locked = Account.layerLocked({
  FragileLocked: (id, state: State) =>
    Effect.andThen(
      Effect.sleep("20 millis"),
      state.isBroken
        ? Effect.die(new Error("the account is broken (locked handler)"))
        : Effect.succeed(
          DgenServer.update((fresh: State) =>
            DgenServer.reply(undefined, { ...fresh, applied: [...fresh.applied, id] })
          )
        )
    )
})

/** The observations that processes report about the accounts. */
export interface BankObservations {
  /** Fragile messages that their senders know to be stored. */
  readonly accepted: Set<string>
  /** The tickets that callers received. */
  readonly tickets: Array<string>
}

const start = (account: number, options: DgenServer.Options) =>
  Account.start(behaviour, { tuid: makeTuid(account), deadLetterThreshold: 2, shutdownGrace: 0, ...options })

/** Runs all accounts until the process ends. */
export const serveBank = (options: DgenServer.Options) =>
  Effect.andThen(Effect.forEach(ACCOUNTS, (account) => start(account, options)), Effect.never).pipe(
    Effect.provide(locked)
  )

/** Runs a sender that sends every kind of message to every account. */
export const sendBank = (observed: BankObservations, sender: string, options: DgenServer.Options) =>
  Effect.gen(function*() {
    const accounts = yield* Effect.forEach(ACCOUNTS, (account) => start(account, options))
    for (let i = 0;; i++) {
      const at = i % accounts.length
      const account = accounts[at]!
      const id = `${at} ${sender}-${i}`
      yield* account.castAll([
        ["Move", { to: (at + 1) % accounts.length, amount: 1 + i % 7 }],
        ["Fragile", `${id} cast`],
        ["Next"]
      ])
      observed.accepted.add(`${id} cast`)
      const ticket = yield* Effect.forkChild(Effect.exit(account.call("Ticket", undefined, { timeout: "1 minute" })))
      yield* Effect.yieldNow
      yield* account.cast("Next")
      // A call that got a reply or failed with `DeadLettered` must not be lost.
      const exit = yield* Effect.exit(account.call("FragileLocked", `${id} call`, { timeout: "20 seconds" }))
      const error = Exit.isFailure(exit) ? Cause.squash(exit.cause) as { readonly _tag?: string } : undefined
      if (error === undefined || error._tag === "DeadLettered") observed.accepted.add(`${id} call`)
      yield* account.cast("Next")
      const reply = ticket.pollUnsafe()
      if (reply !== undefined && Exit.isSuccess(reply) && Exit.isSuccess(reply.value)) {
        observed.tickets.push(`${at} ${reply.value.value}`)
      }
    }
  }).pipe(Effect.provide(locked))

/** Requeues the dead letters of all accounts. Returns their number. */
export const requeueDeadLetters = Effect.forEach(ACCOUNTS, (account) => {
  const queue = Account.queue({ tuid: makeTuid(account) })
  return Effect.flatMap(
    Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(queue, { limit: 20 })), (page) => page.items),
    (letters) =>
      Effect.as(
        Effect.forEach(letters, ({ id }) => Tenant.transact(DgenQueue.requeue(queue, id)), {
          discard: true
        }),
        letters.length
      )
  )
}).pipe(Effect.map((counts) => counts.reduce((sum, count) => sum + count, 0)))

/** Runs an operator that breaks and repairs accounts, requeues dead letters, breaks locks and kills a server. */
export const operate = (options: DgenServer.Options) =>
  Effect.gen(function*() {
    for (let round = 0;; round++) {
      const account = yield* Account.client({ tuid: makeTuid(round % ACCOUNTS.length) })
      yield* account.cast("Break")
      yield* Effect.sleep("30 millis")
      yield* account.cast("Repair")
      yield* requeueDeadLetters
      if (round % 5 === 0) {
        // The manifest is missing until some process has started an account.
        yield* Tenant.transact(Admin.servers.unlock("Account", makeTuid(round % ACCOUNTS.length))).pipe(
          Effect.catchTag("OperationRefused", () => Effect.void)
        )
      }
      yield* Effect.scoped(Effect.gen(function*() {
        const victim = yield* Account.start(behaviour, { ...options, tuid: VICTIM, shutdownGrace: 0 })
        yield* victim.castAll([["Receive", { amount: 1 }], ["Fragile", "victim message"]])
        yield* Effect.forkChild(Effect.exit(victim.call("Ticket")))
        yield* Effect.yieldNow
        yield* victim.kill
      }))
    }
  }).pipe(Effect.provide(locked))

const clients = Effect.forEach(ACCOUNTS, (account) => Account.client({ tuid: makeTuid(account) }))

/** Waits until the accounts have no queued messages or dead letters. The servers must be running. */
export const drainBank = Effect.gen(function*() {
  const accounts = yield* clients
  for (let isIdle = false; !isIdle;) {
    yield* Effect.sleep("50 millis")
    const lengths = yield* Effect.forEach(accounts, (account) => account.queueLength)
    const requeued = yield* requeueDeadLetters
    isIdle = requeued === 0 && lengths.every((length) => length === 0)
  }
})

/** Repairs and drains all accounts, and returns their states. */
export const settleBank = Effect.gen(function*() {
  const accounts = yield* clients
  yield* Effect.forEach(accounts, (account) => account.castAll([["Repair"], ["Next"]]))
  yield* drainBank
  yield* Effect.scoped(Effect.flatMap(
    Account.start(behaviour, { tuid: VICTIM, lockTimeout: "1 second" }),
    (victim) => victim.kill
  ))
  return yield* Effect.forEach(accounts, (account) => Effect.map(account.state, (state) => state!))
}).pipe(Effect.provide(locked))

/** Sends a message to each account, so that its consumer polls again. */
export const wakeConsumers = Effect.forEach(
  ACCOUNTS,
  (account) => Effect.flatMap(Account.client({ tuid: makeTuid(account) }), (client) => client.cast("Next")),
  { discard: true }
)

/** Returns the violated invariants. */
export const checkBank = (observed: BankObservations, states: ReadonlyArray<State>): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const total = states.reduce((sum, { balance }) => sum + balance, 0)
  const expected = ACCOUNTS.length * INITIAL_BALANCE
  if (total !== expected) problems.push(`the total balance is ${total}, expected ${expected}`)
  const applied = states.flatMap((state) => state.applied)
  const distinct = new Set(applied)
  if (distinct.size !== applied.length) {
    problems.push(`${applied.length - distinct.size} fragile messages were applied twice`)
  }
  for (const id of observed.accepted) if (!distinct.has(id)) problems.push(`${id} was accepted but lost`)
  if (new Set(observed.tickets).size !== observed.tickets.length) problems.push("two callers received the same ticket")
  return problems
}
