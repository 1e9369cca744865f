/**
 * Opens a connection to the first usable host of a _target_, the resolved connection settings. A target can list a
 * primary and its standbys, so that the backend finds the new primary after a failover.
 *
 * Owner: the caller of `connect`, until it returns. Aborting its signal closes whatever it has opened.
 *
 * 1. The hosts are tried in order, starting with the one that succeeded last. The next host is tried as soon as the
 *    previous one has failed, or has not responded for a second. The first connection that passes the caller's check is
 *    the result, and all others are closed. Until every host has failed, a failed one is tried again each second, so
 *    that a silent former primary does not hide the promotion of its standby.
 * 2. A password effect runs once for each connection, before any host is tried. If the server refuses its result, it
 *    runs once more, because the password may have been replaced in between.
 * 3. The password effect and each host have the connect timeout, in real time.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../../BackendError.ts"
import { applyJitter } from "../../../base/background/backgroundLoop.ts"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { runClean, runForkClean } from "../../../base/platform/asyncContext.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { closedError } from "../../shared/errors.ts"
import { ConnectionLost, isWrongPassword, rejectOption, toBackendError, unavailable } from "../common/errors.ts"
import { Connection } from "./connection.ts"
import { makeClient, type PgModule } from "./pgModule.ts"
import { setUpSession } from "./sessions.ts"
import { revealSecret } from "./settings.ts"
import type { Address, PasswordEffect, Target } from "./target.ts"

/** Time in milliseconds after which the next host is tried as well. */
const NEXT_HOST_DELAY_MILLIS = 1_000

/** Checks the server behind a new connection, and throws if it must not be used. */
export type ConnectionCheck = (connection: Connection) => Promise<unknown>

export interface ConnectorOptions<R> {
  readonly pg: PgModule
  readonly target: Target<R>
  readonly timeoutMillis: number
  /** The services of the password effect. */
  readonly context: Context.Context<R>
  readonly log: DriverLog
}

interface HostFailure {
  readonly address: Address
  readonly error: BackendError
}

/**
 * An error of configuration is reported as such. Otherwise a mix of reasons, such as a standby and a host that is down,
 * is what a failover looks like, and is retryable.
 */
const combineFailures = (failures: ReadonlyArray<HostFailure>): BackendError => {
  const misconfigured = failures.find(({ error }) => error.reason._tag === "InvalidArgument")
  if (misconfigured !== undefined) return misconfigured.error
  const { error } = failures[0]!
  if (failures.length === 1) return error
  const haveSameReason = failures.every((failure) => failure.error.reason._tag === error.reason._tag)
  if (haveSameReason && !error.isRetryable) return error
  const details = failures.map(({ address, error }) => `${address.host} port ${address.port}: ${error.reason.message}`)
  return unavailable(`no host is a usable primary. ${details.join(". ")}`, error.reason.cause)
}

export class Connector<R = never> {
  readonly #options: ConnectorOptions<R>
  #preferred: Address

  constructor(options: ConnectorOptions<R>) {
    this.#options = options
    this.#preferred = options.target.addresses[0]!
  }

  /** Returns a connection that has passed `check`. Rejects with a `BackendError`. */
  readonly connect = (check: ConnectionCheck, signal: AbortSignal): Promise<Connection> =>
    runClean(() => this.#connect(check, signal))

  async #connect(check: ConnectionCheck, signal: AbortSignal): Promise<Connection> {
    const { password } = this.#options.target
    if (!Effect.isEffect(password)) return this.#tryHosts(password, check, signal)
    const first = await this.#runPassword(password, signal)
    try {
      return await this.#tryHosts(first, check, signal)
    } catch (error) {
      if (!isWrongPassword(error)) throw error
      return this.#tryHosts(await this.#runPassword(password, signal), check, signal)
    }
  }

  async #runPassword(password: PasswordEffect<R>, signal: AbortSignal): Promise<string> {
    const { context, timeoutMillis } = this.#options
    if (signal.aborted) throw closedError()
    const fiber = runForkClean(context)(Effect.scoped(password))
    // The effect may be uninterruptible, so nothing waits for its interruption.
    const exit = await new Promise<Exit.Exit<unknown>>((resolve) => {
      const finish = (exit: Exit.Exit<unknown>) => {
        clearTimeout(timer)
        signal.removeEventListener("abort", giveUp)
        resolve(exit)
      }
      const giveUp = () => {
        finish(Exit.die(new Error(`it did not finish within ${timeoutMillis} ms (connectTimeout)`)))
        fiber.interruptUnsafe()
      }
      const timer = setTimeout(giveUp, timeoutMillis)
      signal.addEventListener("abort", giveUp)
      fiber.addObserver(finish)
    })
    if (signal.aborted) throw closedError()
    if (Exit.isFailure(exit)) {
      const cause = Cause.squash(exit.cause)
      throw unavailable(`the effect of the option password failed: ${formatThrownMessage(cause)}`, cause)
    }
    const value = revealSecret("password", exit.value)
    return typeof value === "string" ? value : rejectOption("the effect of password must return a string or a Redacted")
  }

  /** Returns the first connection that passes `check`, starting with the host that succeeded last. */
  async #tryHosts(password: string | undefined, check: ConnectionCheck, signal: AbortSignal): Promise<Connection> {
    const { pg, target } = this.#options
    const untried = [...new Set([this.#preferred, ...target.addresses])]
    const candidates = new Set<Connection>()
    const failures = new Map<Address, HostFailure>()
    const retryTimers = new Map<Address, NodeJS.Timeout>()
    let nextHostTimer: NodeJS.Timeout | undefined
    let onAbort = () => {}
    let isSettled = false
    try {
      return await new Promise<Connection>((resolve, reject) => {
        const tryHost = async (address: Address, onResponse?: () => void) => {
          const connection = new Connection(makeClient(pg, target, address, password))
          candidates.add(connection)
          try {
            await this.#open(connection)
            onResponse?.()
            await check(connection)
            if (isSettled) return
            isSettled = true
            this.#preferred = address
            candidates.delete(connection)
            resolve(connection)
          } catch (cause) {
            void connection.end().then(() => candidates.delete(connection))
            if (!isSettled) onFailure(address, toBackendError(cause, "connect"))
          }
        }
        const onFailure = (address: Address, error: BackendError) => {
          failures.set(address, { address, error })
          if (failures.size === target.addresses.length) return reject(combineFailures([...failures.values()]))
          if (error.reason._tag !== "InvalidArgument") {
            const retry = () => {
              tryHost(address).catch(reject)
            }
            retryTimers.set(address, setTimeout(retry, NEXT_HOST_DELAY_MILLIS))
          }
          tryNext()
        }
        const tryNext = () => {
          clearTimeout(nextHostTimer)
          if (untried.length === 0) return
          const timer = setTimeout(tryNext, NEXT_HOST_DELAY_MILLIS)
          nextHostTimer = timer
          tryHost(untried.shift()!, () => clearTimeout(timer)).catch(reject)
        }
        onAbort = () => reject(closedError())
        signal.addEventListener("abort", onAbort)
        if (signal.aborted) onAbort()
        else tryNext()
      })
    } finally {
      isSettled = true
      for (const timer of [nextHostTimer, ...retryTimers.values()]) clearTimeout(timer)
      signal.removeEventListener("abort", onAbort)
      await Promise.all(Array.from(candidates, (connection) => connection.end()))
    }
  }

  async #open(connection: Connection): Promise<void> {
    const { log, timeoutMillis } = this.#options
    const timer = setTimeout(
      () => connection.destroy(new ConnectionLost(`the server did not respond within ${timeoutMillis} ms`)),
      timeoutMillis
    )
    try {
      await connection.connect()
      await setUpSession(connection, log)
    } finally {
      clearTimeout(timer)
    }
  }
}

/** Delay in milliseconds between attempts to open the first connection. */
const CONNECT_RETRY_DELAY_MILLIS = 100

/** Retries the opening of a first connection until the connect timeout, because the server may still be starting. */
export const retryWhileStarting = async <A>(timeoutMillis: number, open: () => Promise<A>): Promise<A> => {
  const deadline = performance.now() + timeoutMillis
  for (;;) {
    try {
      return await open()
    } catch (cause) {
      const error = toBackendError(cause, "connect")
      if (!error.isRetryable || performance.now() > deadline) throw error
      // @effect-diagnostics-next-line globalRandom:off
      await new Promise((resolve) => setTimeout(resolve, applyJitter(CONNECT_RETRY_DELAY_MILLIS, Math.random())))
    }
  }
}
