// A time-series chart drawn with uPlot, with a text summary for screen readers.
import { useEffect, useId, useRef, useState } from "preact/hooks"
import uPlot from "uplot"

const HEIGHT_PIXELS = 150

const SECOND_MILLIS = 1000

/** Width of the time axis in seconds. It is fixed, even if there are fewer samples. */
const WINDOW_SECONDS = 600

const windowEndingAt = (seconds: number): [number, number] => [seconds - WINDOW_SECONDS, seconds]

const cssColor = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(name).trim()

const faded = (color: string, percent: number) => `color-mix(in srgb, ${color} ${percent}%, transparent)`

const chartOptions = (width: number, color: string, format: (value: number) => string): uPlot.Options => {
  const axis: uPlot.Axis = {
    stroke: cssColor("--muted"),
    font: "11px system-ui, sans-serif",
    grid: { stroke: cssColor("--line"), width: 1 },
    ticks: { show: false }
  }
  return {
    width,
    height: HEIGHT_PIXELS,
    padding: [8, 8, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { size: 6 }, drag: { x: false, y: false } },
    scales: {
      x: { range: (_plot, _min, max) => windowEndingAt(max ?? Date.now() / SECOND_MILLIS) },
      y: { range: (_plot, _min, max) => [0, max === null || max <= 0 ? 1 : max * 1.15] }
    },
    axes: [
      { ...axis, grid: { show: false }, values: "{HH}:{mm}", size: 26, space: 70 },
      { ...axis, size: 52, space: 34, values: (_plot, values) => values.map((value) => format(value)) }
    ],
    series: [
      {},
      {
        stroke: color,
        width: 1.75,
        points: { show: false },
        fill: (plot) => {
          const fill = plot.ctx.createLinearGradient(0, plot.bbox.top, 0, plot.bbox.top + plot.bbox.height)
          fill.addColorStop(0, faded(color, 32))
          fill.addColorStop(1, faded(color, 2))
          return fill
        }
      }
    ]
  }
}

export const Chart = (props: {
  readonly title: string
  readonly color: string
  readonly at: ReadonlyArray<number>
  readonly values: ReadonlyArray<number | null>
  readonly format: (value: number) => string
  /** A shorter format for the axis labels. */
  readonly formatAxis?: (value: number) => string
}) => {
  const container = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | undefined>(undefined)
  const latest = useRef(props)
  latest.current = props
  const [hoveredIndex, setHoveredIndex] = useState<number | undefined>()
  const id = useId()

  useEffect(() => {
    const element = container.current!
    const createPlot = () => {
      plot.current?.destroy()
      const options = chartOptions(
        Math.max(120, element.clientWidth),
        cssColor(latest.current.color),
        (value) => (latest.current.formatAxis ?? latest.current.format)(value)
      )
      const setCursor = ({ cursor }: uPlot) => setHoveredIndex(cursor.idx ?? undefined)
      plot.current = new uPlot({ ...options, hooks: { setCursor: [setCursor] } }, toPlotData(latest.current), element)
    }
    createPlot()
    const resizeObserver = new ResizeObserver(() =>
      plot.current?.setSize({ width: Math.max(120, element.clientWidth), height: HEIGHT_PIXELS })
    )
    resizeObserver.observe(element)
    const scheme = matchMedia("(prefers-color-scheme: dark)")
    scheme.addEventListener("change", createPlot)
    return () => {
      resizeObserver.disconnect()
      scheme.removeEventListener("change", createPlot)
      plot.current?.destroy()
    }
  }, [])
  useEffect(() => plot.current?.setData(toPlotData(props)), [props.at, props.values])

  const samples = props.values.filter((value) => value !== null)
  const last = samples.at(-1)
  const shown = hoveredIndex === undefined ? last : props.values[hoveredIndex] ?? undefined
  const hoveredAt = hoveredIndex === undefined ? undefined : props.at[hoveredIndex]
  return (
    <figure class="card chart" aria-labelledby={id}>
      <figcaption>
        <span id={id} class="chart-title">{props.title}</span>
        <span class="chart-value" aria-hidden="true">
          {hoveredAt === undefined
            ? null
            : <span class="muted">{new Date(hoveredAt).toLocaleTimeString("en-GB")}</span>}
          <strong>{shown === undefined ? "–" : props.format(shown)}</strong>
        </span>
        <span class="visually-hidden">
          {last === undefined
            ? "No samples yet."
            : `Current value ${props.format(last)}, recent maximum ${props.format(Math.max(...samples))}.`}
        </span>
      </figcaption>
      <div ref={container} class="plot" aria-hidden="true" />
    </figure>
  )
}

const toPlotData = (
  { at, values }: { readonly at: ReadonlyArray<number>; readonly values: ReadonlyArray<number | null> }
): uPlot.AlignedData => [at.map((millis) => millis / SECOND_MILLIS), [...values]]
