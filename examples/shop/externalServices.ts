/**
 * The world outside of the shop, for an example: a bank and a post office that keep what they did as files in a folder. Both
 * are asked at least once, and sometimes twice, for the same thing; so both take a key, and do it once for each.
 */
import { Context, Effect, Layer } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { Declined } from "./protocols.ts"

export class Bank extends Context.Service<Bank, {
  /** Takes money once for each key. Succeeds with a receipt. */
  readonly charge: (key: string, cents: number, card: string) => Effect.Effect<string, Declined>
}>()("examples/shop/Bank") {}

export class Mailer extends Context.Service<Mailer, {
  /** Sends a mail once for each key. */
  readonly send: (key: string, to: string, text: string) => Effect.Effect<void>
}>()("examples/shop/Mailer") {}

/** How long the bank thinks: long enough to be interrupted. */
const BANK_LATENCY = "20 millis"

/** Keeps a text under a name, unless there is one already: another process may be at it at the same time. */
const writeOnce = (folder: string, name: string, text: string) =>
  Effect.sync(() => {
    fs.mkdirSync(folder, { recursive: true })
    const draft = path.join(folder, `.${name}.${process.pid}`)
    fs.writeFileSync(draft, text)
    try {
      fs.linkSync(draft, path.join(folder, name))
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EEXIST") throw error
    }
    fs.unlinkSync(draft)
  })

/** What is kept in a folder, by name. */
const readFiles = (folder: string): ReadonlyMap<string, string> =>
  new Map(
    fs.existsSync(folder)
      ? fs.readdirSync(folder).filter((name) => !name.startsWith("."))
        .map((name) => [name, fs.readFileSync(path.join(folder, name), "utf8")])
      : []
  )

export const bankLayer = (folder: string) =>
  Layer.succeed(Bank, {
    charge: Effect.fnUntraced(function*(key, cents, card) {
      yield* Effect.sleep(BANK_LATENCY)
      const isNew = !readCharges(folder).has(key)
      if (isNew && card === "stolen") return yield* new Declined({ reason: "the card is stolen" })
      yield* writeOnce(path.join(folder, "bank"), key, String(cents))
      return `receipt ${key} over ${cents} cents`
    })
  })

export const mailerLayer = (folder: string) =>
  Layer.succeed(Mailer, { send: (key, to, text) => writeOnce(path.join(folder, "mails"), key, `${to}: ${text}`) })

/** What the bank took, in cents by key, and the mails that were sent, by key. */
export const readCharges = (folder: string): ReadonlyMap<string, number> =>
  new Map([...readFiles(path.join(folder, "bank"))].map(([key, cents]) => [key, Number(cents)]))
export const readMails = (folder: string): ReadonlyMap<string, string> => readFiles(path.join(folder, "mails"))
