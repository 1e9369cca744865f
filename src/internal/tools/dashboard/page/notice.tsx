// The details of the report of a mutation, such as which jobs were skipped. The operator may have to act on them, and a toast
// disappears. So they stay at the top of their page until they are dismissed or replaced. On any other page they would seem to be
// about that page's object.
import { AdminText, type Words } from "./adminText.tsx"
import { Button } from "./components.tsx"
import { absoluteTime } from "./format.ts"
import { type Route, useRoute } from "./route.ts"
import { createSignal } from "./signal.ts"

interface Report {
  /** What was done to which object. */
  readonly summary: Words
  readonly details: Words
  readonly at: number
}

const MAX_NOTICES = 20

/** The parameters that name the object of a page. Its filters and cursors can change without hiding the notice. */
const OBJECT_PARAMS = ["definition", "tuid", "type", "workflow", "id"]

const pageOf = ({ params, view }: Route): string => JSON.stringify([view, ...OBJECT_PARAMS.map((name) => params[name])])

const notices = createSignal<ReadonlyMap<string, Report>>(new Map())

const withoutNoticeOf = (route: Route) => [...notices.get()].filter(([page]) => page !== pageOf(route))

export const keepDetails = (route: Route, summary: Words, details: Words): void => {
  if (details.length === 0) return
  const others = withoutNoticeOf(route).slice(1 - MAX_NOTICES)
  notices.set(new Map(others).set(pageOf(route), { summary, details, at: Date.now() }))
}

export const Notice = () => {
  const route = useRoute()
  const shown = notices.use().get(pageOf(route))
  return shown === undefined ? null : (
    <div class="hint notice" role="note">
      <strong>
        {absoluteTime(shown.at)}: <AdminText text={shown.summary} />
      </strong>
      <span>
        <AdminText text={shown.details} />
      </span>
      <Button small onPress={() => notices.set(new Map(withoutNoticeOf(route)))}>Dismiss</Button>
    </div>
  )
}
