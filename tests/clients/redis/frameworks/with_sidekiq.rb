# Sidekiq: plain, bulk and scheduled jobs, a retry, a dead job and the statistics. Its scheduler is a script.
ENV["REDIS_URL"] ||= ARGV[0]
require "sidekiq"
require "sidekiq/api"

class Record
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis do |redis|
      raise "try again" if number < 0 && redis.incr("attempts:#{number}") == 1
      redis.rpush("done", number)
    end
  end
end

if $PROGRAM_NAME == __FILE__
  workers = ARGV.drop(1).map { |url| spawn({"REDIS_URL" => url}, "sidekiq", "--require", __FILE__) }
  done = -> { Sidekiq.redis { |redis| redis.lrange("done", 0, -1) }.map(&:to_i).sort }
  begin
    (-1...40).each { |number| Record.perform_async(number) }
    Record.perform_bulk((40...80).map { |number| [number] })
    (80...100).each { |number| Record.perform_in(1, number) }
    Record.set(retry: 0).perform_async(-2)
    sleep 0.2 until Sidekiq::RetrySet.new.size == 1 && Sidekiq::DeadSet.new.size == 1
    Sidekiq::RetrySet.new.retry_all
    sleep 0.2 until done.call.size >= 101 && Sidekiq::ProcessSet.new.size == 2
  ensure
    Process.kill("TERM", *workers)
    Process.waitall
  end
  raise "each job must run once: #{done.call}" unless done.call == (-1...100).to_a
  stats = Sidekiq::Stats.new
  raise "wrong statistics: #{stats.inspect}" unless [stats.processed, stats.failed, stats.enqueued] == [103, 2, 0]
end
