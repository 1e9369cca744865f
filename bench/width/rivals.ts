/**
 * Measures mailboxes, places and a workflow's calls, each beside what a user would pick instead: DBOS, or a call that is
 * written by hand. DBOS needs PostgreSQL, so SQLite has only the calls.
 */
import { randomUUID } from "node:crypto"
import { once } from "node:events"
import { makeItems, progress } from "./application.ts"
import type { Gap, Settings } from "./benchmark.ts"
import { makeDbos } from "./dbos.ts"
import { type Engine, openFeatures } from "./features.ts"
import { makeMeter } from "./meter.ts"

/** An operation that is ready to be repeated. Opening and disposing of it do not count. */
interface Opened extends AsyncDisposable {
  readonly repeat: () => Promise<unknown>
}

type Open = () => Promise<Opened>
type Operation = readonly [title: string, ours: Open, reference: Open]

/** They get their messages in turn, so that each has long been waiting again when its turn comes. */
const CONVERSATIONS = 10

/** Then a conversation is replaced, before its mailbox is full. */
const TURNS = 50

const times = <A>(length: number, task: (index: number) => Promise<A>) =>
  Promise.all(Array.from({ length }, (_, index) => task(index)))

const plain = (repeat: Opened["repeat"]): Open => async () => ({ repeat, [Symbol.asyncDispose]: async () => {} })

/** Sends `count` messages of `length` items at once to a waiting workflow, and waits until that has received them. */
const messages = (count: number, length: number) => (engine: Engine): Open => async () => {
  const session = await engine.open({ hasQueue: false })
  const items = makeItems(length)
  const begin = async () => {
    const id = randomUUID()
    await Promise.all([once(progress, `${id} 0`), engine.beginConversation(id)])
    return { id, sent: 0 }
  }
  const waiting = await times(CONVERSATIONS, begin)
  return {
    repeat: async () => {
      const conversation = waiting.shift()!
      const { id } = conversation
      conversation.sent += count
      await Promise.all([once(progress, `${id} ${conversation.sent}`), times(count, () => engine.send(id, items))])
      const isLong = conversation.sent === TURNS * count
      if (isLong) await engine.endConversation(id)
      waiting.push(isLong ? await begin() : conversation)
    },
    [Symbol.asyncDispose]: async () => {
      await Promise.all(waiting.map(({ id }) => engine.endConversation(id)))
      await session[Symbol.asyncDispose]()
    }
  }
}

/** Runs `count` workflows at once. Each of their `keys` has one place. */
const turns = (count: number, keys: number) => (engine: Engine): Open => async () => ({
  ...await engine.open({ hasQueue: true }),
  repeat: () => times(count, (index) => engine.runInTurn(`key ${index % keys}`))
})

export const start = async (settings: Settings) => {
  const measure = makeMeter(settings)
  const { book, engine } = await openFeatures(settings.url)

  const calls = (title: string, workflows: number, count: number): Array<Operation> => {
    const by = (means: Parameters<typeof book>[0]) => plain(() => times(workflows, () => book(means, count)))
    return [
      [`${title}: beside a cast and a deferred`, by("call"), by("signal")],
      [`${title}: beside an activity that calls`, by("call"), by("activity")]
    ]
  }

  const operations = [
    ...calls("Call a server once from a workflow", 1, 1),
    ...calls("Call a server 20 times from a workflow", 1, 20),
    ...calls("Call a server once from each of 100 workflows", 100, 1)
  ]
  if (!settings.url.startsWith("file:")) {
    const dbos = makeDbos(settings.referenceUrl)
    const besideDbos = (title: string, on: (engine: Engine) => Open): Operation => [
      `${title}: beside DBOS`,
      on(engine),
      on(dbos)
    ]
    operations.push(
      besideDbos("Send 200 bytes to a waiting workflow", messages(1, 1)),
      besideDbos("Send 100 kB to a waiting workflow", messages(1, 500)),
      besideDbos("Send 100 messages at once to a waiting workflow", messages(100, 1)),
      besideDbos("Run a workflow that takes a place", turns(1, 1)),
      besideDbos("Run 100 workflows that take turns on 10 keys", turns(100, 10))
    )
  }

  return {
    prepare: async () => ({ completed: 0, failures: 0 }),
    run: async (seconds: number) => {
      const measureSide = async (open: Open) => {
        await using opened = await open()
        return await measure(opened.repeat, seconds / operations.length / 2)
      }
      const gaps: Array<Gap> = []
      for (const [title, ours, reference] of operations) {
        gaps.push({ title, ours: await measureSide(ours), reference: await measureSide(reference) })
      }
      return { completed: 0, failures: 0, gaps }
    }
  }
}
