// Remembers the requests that a key makes safe to repeat, such as a cast. If a response is lost, the request may have arrived, so
// sending it again needs the same key, also from a new dialog. Once a request has been confirmed, its key is forgotten, or the
// server would drop a second one that the operator sends on purpose.
//
// A payload can be secret, so the requests stay in the page's memory, and a reload forgets them.
import { RequestFailed } from "./api.ts"
import { createSignal } from "./signal.ts"

const MAX_REQUESTS = 100

/** A `Request` is an `Intent` with its key. `identify` returns the same text for two intents that mean the same. */
export const makeUnanswered = <Intent, Request extends Intent>(identify: (intent: Intent) => string) => {
  /** The requests that were sent and may have arrived, oldest first. */
  const requests = createSignal<ReadonlyArray<Request>>([])

  const find = (intent: Intent): Request | undefined =>
    requests.get().find((request) => identify(request) === identify(intent))

  /** Sends the unanswered request with the same intent, or else `fresh`. */
  const send = async <Reply>(fresh: Request, transmit: (request: Request) => Promise<Reply>): Promise<Reply> => {
    const request = find(fresh) ?? fresh
    const forget = () => requests.set(requests.get().filter((each) => each !== request))
    if (request === fresh) requests.set([...requests.get(), fresh].slice(-MAX_REQUESTS))
    try {
      const reply = await transmit(request)
      forget()
      return reply
    } catch (cause) {
      // A failure of the store can follow the commit. And a refusal says nothing about an earlier request.
      const isRefused = cause instanceof RequestFailed && cause.answer !== undefined && cause.status < 500
      if (isRefused && request === fresh) forget()
      throw cause
    }
  }

  return { requests, find, send }
}
