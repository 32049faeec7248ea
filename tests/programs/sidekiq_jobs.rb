# Sidekiq: jobs in bulk, one for later and one that is tried again. jobs.py beside it says how run.sh
# talks to it; Sidekiq itself reads REDIS_URL.
require "sidekiq"
require "sidekiq/api"

COUNT = Integer(ENV.fetch("JOBS", "1000"))
NOTES = File.join(ENV.fetch("SCRATCH"), "done")
CONCURRENCY = 4

if ENV["FAILOVER"]
  sentinels = ENV.fetch("PORTS").split.map { |port| { host: "127.0.0.1", port: Integer(port) } }
  redis = { url: "redis://mymaster", sentinels: sentinels, role: :master }
  Sidekiq.configure_server { |config| config.redis = redis }
  Sidekiq.configure_client { |config| config.redis = redis }
end

class Job
  include Sidekiq::Worker

  def perform(n)
    sleep 0.01
    File.open(NOTES, "a") { |notes| notes.syswrite("#{n}\n") }
  end
end

class Flaky
  include Sidekiq::Worker
  sidekiq_options retry: 3
  sidekiq_retry_in { 1 }

  def perform
    first = !File.exist?("#{NOTES}.flaky")
    File.write("#{NOTES}.flaky", first ? "once" : "twice")
    raise "not yet" if first
  end
end

def done
  File.exist?(NOTES) ? File.readlines(NOTES, chomp: true) : []
end

def wait_until(what, seconds = 60)
  deadline = Time.now + seconds
  until yield
    raise what.call if Time.now > deadline
    sleep 0.02
  end
end

def main
  Job.perform_bulk((1..COUNT - 1).map { |n| [n] })
  Job.perform_in(1, 0)
  Flaky.perform_async
  worker = spawn("sidekiq", "--require", __FILE__, "--concurrency", CONCURRENCY.to_s, "--timeout", "5")
  begin
    missing = -> { "#{COUNT - done.uniq.size} of #{COUNT} jobs were not done" }
    wait_until(missing) { done.uniq.size >= COUNT / 3 }
    if (midway = ENV["MIDWAY"])
      File.write(midway, "")
      sleep 0.01 while File.exist?(midway)
    end
    raise "all jobs were done before the leader was killed" if done.uniq.size == COUNT
    wait_until(missing) { done.uniq.size == COUNT }
    wait_until(-> { "it was not tried again" }) do
      File.exist?("#{NOTES}.flaky") && File.read("#{NOTES}.flaky") == "twice"
    end
    again = done.size - COUNT
    raise "#{again} jobs were done twice, of #{CONCURRENCY} in flight" if again > (midway ? CONCURRENCY : 0)
    stats = nil
    wait_until(-> { "#{stats.processed} jobs processed" }) { (stats = Sidekiq::Stats.new).processed >= COUNT }
    raise "something is left" unless stats.enqueued + stats.scheduled_size + stats.retry_size == 0
    puts "#{COUNT} jobs done, #{again} of them twice"
  ensure
    Process.kill("TERM", worker)
    Process.wait(worker)
  end
end

# Four rounds of jobs, and a node is killed during each of the first three. A job that the killed node was handing
# to the worker is lost, as with any Redis. The last round loses none.
def survive
  worker = spawn("sidekiq", "--require", __FILE__, "--concurrency", CONCURRENCY.to_s, "--timeout", "5",
                 out: File::NULL)
  size = COUNT / 4
  4.times do |round|
    numbers = (round * size...(round + 1) * size).map(&:to_s)
    Job.perform_bulk(numbers.map { |n| [n] })
    wait_until(-> { "round #{round} was not done" }) { (numbers & done).size >= (round < 3 ? size / 4 : size) }
    next if round == 3

    File.write(ENV.fetch("MIDWAY"), "")
    sleep 0.01 while File.exist?(ENV.fetch("MIDWAY"))
  end
  lost = 4 * size - done.uniq.size
  again = done.size - done.uniq.size
  raise "#{lost} jobs were lost and #{again} done twice" if lost > 3 * CONCURRENCY || again > 3 * CONCURRENCY
  puts "#{done.uniq.size} jobs done, #{again} of them twice, #{lost} lost in flight"
ensure
  Process.kill("TERM", worker)
  Process.wait(worker)
end

(ENV["FAILOVER"] ? survive : main) if $PROGRAM_NAME == __FILE__
