// The components that the dashboard's views share: cards, tables, badges, times and paging. They render stored data
// only as text, so that a payload cannot inject markup.
import type { ComponentChildren } from "preact"
import { useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks"
import { AdminText } from "./adminText.tsx"
import type { Polled, RequestFailed } from "./api.ts"
import { absoluteTime, age, boundedCount, exact, preview, relative } from "./format.ts"

export const Page = (props: {
  readonly title: string
  readonly mono?: boolean
  readonly subtitle?: ComponentChildren
  readonly actions?: ComponentChildren
  readonly children?: ComponentChildren
}) => {
  useLayoutEffect(() => {
    document.title = `${props.title} · effect-dgen`
  }, [props.title])
  return (
    <>
      <header class="page-head">
        <div class="page-title">
          <h1 tabIndex={-1} id="title" class={props.mono === true ? "mono" : ""}>{props.title}</h1>
          {props.subtitle === undefined ? null : <p class="muted">{props.subtitle}</p>}
        </div>
        {props.actions === undefined ? null : <div class="actions">{props.actions}</div>}
      </header>
      {props.children}
    </>
  )
}

export const Card = (props: {
  readonly title: string
  /** Identifies the page that the card shows. When it changes, the card takes the keyboard focus. */
  readonly pageKey?: string
  /** Whether a link from another view leads to this card, which then takes the focus when it appears. */
  readonly isTarget?: boolean
  readonly note?: ComponentChildren
  readonly actions?: ComponentChildren
  readonly children?: ComponentChildren
}) => {
  const id = useId()
  const section = useRef<HTMLElement>(null)
  const previousKey = useRef(props.isTarget ? undefined : props.pageKey)
  useLayoutEffect(() => {
    if (previousKey.current !== props.pageKey) section.current?.focus()
    previousKey.current = props.pageKey
  }, [props.pageKey])
  return (
    <section ref={section} class="card" tabIndex={-1} aria-labelledby={id}>
      <div class="card-head">
        <h2 id={id}>{props.title}</h2>
        {props.note === undefined ? null : <span class="muted note">{props.note}</span>}
        {props.actions === undefined ? null : <div class="actions">{props.actions}</div>}
      </div>
      {props.children}
    </section>
  )
}

/** A card that says what is wrong. */
export const Alert = (props: {
  readonly tone: "bad" | "warn"
  readonly title: string
  readonly note?: ComponentChildren
  readonly children: ComponentChildren
}) => {
  const id = useId()
  return (
    <section class={`card alert ${props.tone}`} aria-labelledby={id}>
      <div class="card-head">
        <h2 id={id}>
          <AdminText text={props.title} />
        </h2>
        {props.note === undefined ? null : <span class="note">{props.note}</span>}
      </div>
      <div class="alert-body">{props.children}</div>
    </section>
  )
}

export const Facts = (props: { readonly children: ComponentChildren }) => <dl class="facts">{props.children}</dl>

/** A named value in `Facts`. A `wide` one has a row of its own. */
export const Fact = (
  props: { readonly name: string; readonly wide?: boolean; readonly children: ComponentChildren }
) => (
  <div class={props.wide === true ? "fact wide" : "fact"}>
    <dt>{props.name}</dt>
    <dd>{props.children}</dd>
  </div>
)

export type Tone = "plain" | "good" | "warn" | "bad" | "busy"

export const Badge = (props: { readonly tone: Tone; readonly children?: ComponentChildren }) => (
  <span class={`badge ${props.tone}`}>{props.children}</span>
)

export const Tile = (props: {
  readonly label: string
  readonly value: string
  readonly tone?: Tone
  readonly note?: string | undefined
  readonly href?: string
  /** When the value was read. */
  readonly age?: ComponentChildren
}) => {
  const body = (
    <>
      <span class="tile-label">{props.label}</span>
      <span class="tile-value">{props.value}</span>
      <span class="tile-note">{props.note ?? "\u00a0"}</span>
      {props.age === undefined ? null : <span class="tile-note">{props.age}</span>}
    </>
  )
  const name = `tile ${props.tone ?? "plain"}`
  return (
    <li>{props.href === undefined ? <div class={name}>{body}</div> : <a class={name} href={props.href}>{body}</a>}</li>
  )
}

/** The age of a figure. It keeps advancing if no further response arrives. */
export const ReadAt = (props: { readonly at: number; readonly now: number }) =>
  <>
    as of <Countdown {...props} />
  </>

/** A count. Zero is dimmed. */
export const Count = (props: { readonly value: number; readonly tone?: Tone; readonly isAtLeast?: boolean }) => {
  const text = boundedCount({ count: props.value, isAtLeast: props.isAtLeast === true })
  if (props.value === 0) return <span class="zero">{text}</span>
  if (props.tone === undefined) return <span title={exact(props.value)}>{text}</span>
  return <Badge tone={props.tone}>{text}</Badge>
}

/** The placeholder for a missing value. */
export const None = () => <span class="zero">–</span>

/** A relative time, with the absolute time as a tooltip. */
export const RelativeTime = (props: { readonly at: number | undefined; readonly now: number }) =>
  props.at === undefined
    ? <None />
    : (
      <time dateTime={new Date(props.at).toISOString()} title={absoluteTime(props.at)}>
        {relative(props.at, props.now)}
      </time>
    )

const TICK_MILLIS = 500

/**
 * A relative time that advances between responses. It starts from the response's `now`, so the browser's clock can be
 * wrong. `past` replaces a time that has passed.
 */
export const Countdown = (props: { readonly at: number | undefined; readonly now: number; readonly past?: string }) => {
  const receivedAt = useMemo(() => performance.now(), [props.now])
  const [, setTick] = useState(0)
  useEffect(() => {
    if (props.at === undefined) return
    const timer = setInterval(() => setTick(performance.now()), TICK_MILLIS)
    return () => clearInterval(timer)
  }, [props.at])
  const now = props.now + performance.now() - receivedAt
  return props.past !== undefined && props.at !== undefined && props.at <= now
    ? <>{props.past}</>
    : <RelativeTime at={props.at} now={now} />
}

/** The time of a next run, both relative and by the clock. */
export const NextTime = (props: { readonly at: number | undefined; readonly now: number }) => (
  <>
    <Countdown {...props} />
    {props.at !== undefined && <div class="muted">{absoluteTime(props.at)}</div>}
  </>
)

export const Age = (props: { readonly at: number | undefined; readonly now: number }) =>
  props.at === undefined
    ? <None />
    : (
      <time dateTime={new Date(props.at).toISOString()} title={absoluteTime(props.at)}>
        {age(props.now - props.at)}
      </time>
    )

export interface Column {
  readonly title: string
  readonly alignEnd?: boolean
  /** The first column takes the remaining width, and its summaries are cut to fit. */
  readonly grows?: boolean
  /** Shows the title only to screen readers. */
  readonly hideTitle?: boolean
}

export const Table = (props: {
  readonly label: string
  readonly columns: ReadonlyArray<Column>
  readonly empty: string
  readonly rows: ReadonlyArray<{ readonly key: string; readonly cells: ReadonlyArray<ComponentChildren> }>
}) =>
  props.rows.length === 0 ? <p class="empty">{props.empty}</p> : (
    <div class="scroll" role="group" aria-label={props.label} tabIndex={0}>
      <table class={props.columns[0]?.grows === true ? "grows" : ""}>
        <thead>
          <tr>
            {props.columns.map((column) => (
              <th scope="col" key={column.title} class={column.alignEnd === true ? "end" : ""}>
                {column.hideTitle === true ? <span class="visually-hidden">{column.title}</span> : column.title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {props.rows.map((row) => (
            <tr key={row.key}>
              {row.cells.map((cell, index) => {
                const { alignEnd, hideTitle, title } = props.columns[index]!
                return index === 0
                  ? <th scope="row" key={title}>{cell}</th>
                  : (
                    <td key={title} data-title={hideTitle === true ? "" : title} class={alignEnd === true ? "end" : ""}>
                      {cell}
                    </td>
                  )
              })}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  )

/** A block of stored data. */
export const StoredText = (props: { readonly label: string; readonly text: string }) => (
  <pre class="stored" tabIndex={0} role="group" aria-label={props.label}>{props.text}</pre>
)

/** Stored data in one line, after an optional title. It expands to the whole text. */
export const Disclosure = (props: { readonly title?: string; readonly label: string; readonly text: string }) => (
  <details>
    <summary class="mono">
      {props.title} <span class={props.title === undefined ? "" : "muted preview"}>{preview(props.text)}</span>
    </summary>
    <StoredText label={props.label} text={props.text} />
  </details>
)

export const Button = (props: {
  readonly onPress: () => void
  readonly tone?: "plain" | "primary" | "danger"
  readonly small?: boolean
  readonly label?: string | undefined
  readonly disabled?: boolean
  readonly children?: ComponentChildren
}) => (
  <button
    type="button"
    class={`button ${props.tone ?? "plain"}${props.small === true ? " small" : ""}`}
    aria-label={props.label}
    disabled={props.disabled}
    onClick={props.onPress}
  >
    {props.children}
  </button>
)

/** The loading message or error that a view shows until it has data. */
export const Loading = (props: Pick<Polled<unknown>, "examined" | "failed">) =>
  props.failed === undefined
    ? (
      <p class="empty" role="status">
        Loading …{props.examined !== undefined && ` No match in the first ${exact(props.examined)} rows.`}
      </p>
    )
    : <p class="problem" role="alert">
      <AdminText text={props.failed.words} />
    </p>

/** The error that a view shows while it still displays earlier data. */
export const StaleWarning = (props: { readonly failed: RequestFailed | undefined }) =>
  props.failed === undefined
    ? null
    : <p class="problem" role="alert">{props.failed.message} The data shown may be out of date.</p>

/** Renders the data of a query once it has loaded, and the query's error if it has one. */
export const Loaded = <A extends object>({ children, polled: { data, examined, failed } }: {
  readonly polled: Polled<A>
  readonly children: (data: A) => ComponentChildren
}) =>
  data === undefined ? <Loading failed={failed} examined={examined} /> : (
    <>
      <StaleWarning failed={failed} />
      {children(data)}
    </>
  )

/**
 * Links to the first and next pages. Cursors only go forwards, so the previous page is reached with the browser's back
 * button.
 */
export const Pager = (props: {
  /** The name of the list, for views with several paginated lists. */
  readonly listName?: string
  readonly first: string | undefined
  readonly next: string | undefined
  readonly children?: ComponentChildren
}) => {
  const hasLinks = props.first !== undefined || props.next !== undefined
  if (!hasLinks && props.children === undefined) return null
  return (
    <nav class="pager" aria-label={props.listName === undefined ? "Pages" : `Pages of the ${props.listName}`}>
      <span class="muted">{props.children}</span>
      {props.first === undefined ? null : <a class="button plain" href={props.first}>First page</a>}
      {props.next === undefined ? null : <a class="button plain" href={props.next} rel="next">Next page</a>}
    </nav>
  )
}
