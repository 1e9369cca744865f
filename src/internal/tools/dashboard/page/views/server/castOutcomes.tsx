// Follows the casts that an operator has sent from this tab, and says if one becomes a dead letter. The dialog's success only means
// that the message is queued. The host can still refuse it, for example with a filter of the schema that the tools do not know.
import { useEffect } from "preact/hooks"
import type { CastReceipt } from "../../../queries/server.ts"
import { queryPath, usePolled } from "../../api.ts"
import { Button } from "../../components.tsx"
import { absoluteTime } from "../../format.ts"
import { ServerLink } from "../../links.tsx"
import { createSignal } from "../../signal.ts"

interface SentCast {
  readonly definition: string
  readonly tuid: string
  readonly tag: string
  readonly idempotencyKey: string
  readonly sentAt: number
}

const MAX_FOLLOWED = 10

const followed = createSignal<ReadonlyArray<SentCast>>([])

const others = (cast: SentCast) => followed.get().filter(({ idempotencyKey }) => idempotencyKey !== cast.idempotencyKey)

export const followCast = (cast: SentCast): void => followed.set([...others(cast), cast].slice(-MAX_FOLLOWED))

const CastOutcome = ({ cast }: { readonly cast: SentCast }) => {
  const { definition, idempotencyKey, sentAt, tag, tuid } = cast
  const { data } = usePolled<CastReceipt>(queryPath("castReceipt", { definition, tuid, idempotencyKey }))
  const forget = () => followed.set(others(cast))
  useEffect(() => {
    if (data?.expiresAt !== undefined) forget()
  }, [data])
  return data?.deadLetterCause === undefined ? null : (
    <div class="hint notice" role="alert">
      <strong>
        Your cast {tag} of {absoluteTime(sentAt)} has become a dead letter of{" "}
        <ServerLink definition={definition} tuid={tuid} />.
      </strong>
      <span>{data.deadLetterCause}</span>
      <Button small onPress={forget}>Dismiss</Button>
    </div>
  )
}

/** It is part of every page, because the operator may have left the server's page by the time that a host takes the message. */
export const CastOutcomes = () => (
  <>{followed.use().map((cast) => <CastOutcome key={cast.idempotencyKey} cast={cast} />)}</>
)
